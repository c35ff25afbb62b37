//! Decides which entries of a `pg_dump` archive belong to a set of tables, so that only those tables are restored.
//!
//! An entry is one item of the archive's table of contents (`Toc`). A table's "parts" are the entries that are restored
//! with it, such as its data, indexes and partitions. "Prerequisites" are the objects outside the selection on which it
//! depends, such as types and schemas.

mod ownership;

use super::toc::{Entry, Section, Toc};
use std::collections::{BTreeMap, BTreeSet};

/// Kinds of objects that are created with a table that needs them, if the target database lacks them.
const CREATED_IF_ABSENT: [&str; 5] = ["SCHEMA", "TYPE", "DOMAIN", "FUNCTION", "SEQUENCE"];
/// Kinds of entries that link a table to another relation or a publication. A table is usable without them.
const LINKS: [&str; 3] = ["FK CONSTRAINT", "PUBLICATION TABLE", "TABLE ATTACH"];

/// The entries of an archive that are to be restored.
#[derive(Clone)]
pub struct Selection<'a> {
    pub toc: &'a Toc,
    /// Maps the ID of every entry in the archive, selected or not, to its direct parts.
    parts: BTreeMap<u32, Vec<&'a Entry>>,
    /// The IDs of the selected entries.
    ids: BTreeSet<u32>,
    /// The entries that the user has named.
    pub(super) roots: Vec<&'a Entry>,
}

/// How [`Selection::adapt`] has changed a selection.
pub struct Adaptation<'a> {
    pub added_prerequisites: Vec<&'a Entry>,
    pub omitted_links: Vec<OmittedLink<'a>>,
}

/// A link (see `LINKS`) to an absent prerequisite that cannot be created.
pub struct OmittedLink<'a> {
    pub link: &'a Entry,
    pub needed: &'a Entry,
}

/// The selected definitions, in restore order.
pub struct Definitions<'a> {
    pub before_rows: Vec<&'a Entry>,
    pub after_rows: Vec<&'a Entry>,
}

impl<'a> Selection<'a> {
    /// Selects `roots` with their partitions, inheritance children, and everything that is part of those.
    pub fn of(toc: &'a Toc, roots: impl IntoIterator<Item = &'a Entry>) -> Selection<'a> {
        let mut selection = Selection {
            toc,
            parts: ownership::parts(toc),
            ids: BTreeSet::new(),
            roots: Vec::new(),
        };
        for root in roots {
            selection.roots.push(root);
            selection
                .ids
                .extend(selection.with_parts(root).map(|entry| entry.id));
        }
        selection.select_index_attachments();
        selection
    }

    /// An `INDEX ATTACH` entry attaches a partition's index to its parent's index. It is selected only if both tables
    /// are. If the parent index is not restored, ATTACH PARTITION attaches the partition's index.
    fn select_index_attachments(&mut self) {
        let toc = self.toc;
        for entry in toc.entries.iter().filter(|entry| entry.kind == "INDEX ATTACH") {
            let tables: Vec<&Entry> = toc.dependencies(entry).filter(|it| it.is_table()).collect();
            if !tables.is_empty() && tables.iter().all(|table| self.contains(table)) {
                self.ids.insert(entry.id);
            }
        }
    }

    /// Returns `root` and, transitively, all its parts.
    fn with_parts(&self, root: &'a Entry) -> impl Iterator<Item = &'a Entry> + use<'a> {
        let mut found = BTreeMap::new();
        let mut pending = vec![root];
        while let Some(entry) = pending.pop() {
            if found.insert(entry.id, entry).is_none() {
                pending.extend(self.parts.get(&entry.id).into_iter().flatten());
            }
        }
        found.into_values()
    }

    fn contains(&self, entry: &Entry) -> bool {
        self.ids.contains(&entry.id)
    }

    /// Returns the selected entries in the order of the archive.
    pub fn entries(&self) -> impl Iterator<Item = &'a Entry> {
        self.toc.entries.iter().filter(|entry| self.contains(entry))
    }

    pub fn relations(&self) -> Vec<&'a Entry> {
        self.entries().filter(|entry| entry.is_relation()).collect()
    }

    /// The tables that store rows.
    pub fn tables(&self) -> Vec<&'a Entry> {
        self.entries().filter(|entry| entry.stores_rows()).collect()
    }

    pub fn data_of(&self, table: &Entry) -> Option<&'a Entry> {
        let parts = self.parts.get(&table.id)?;
        parts.iter().copied().find(|part| part.kind == "TABLE DATA")
    }

    /// Returns the objects outside the selection on which it depends.
    pub fn prerequisites(&self) -> Vec<&'a Entry> {
        self.collect_prerequisites(|_| true)
    }

    /// Returns the prerequisites, except indexes and constraints. The search continues into a prerequisite's own
    /// dependencies only if it is of a kind in `CREATED_IF_ABSENT` and `is_followed` returns true for it.
    fn collect_prerequisites(&self, is_followed: impl Fn(&Entry) -> bool) -> Vec<&'a Entry> {
        let mut needed = BTreeMap::new();
        let mut pending: Vec<&Entry> = self.entries().collect();
        while let Some(entry) = pending.pop() {
            for other in self.toc.dependencies(entry).filter(|other| !self.contains(other)) {
                let is_first_visit = needed.insert(other.id, other).is_none();
                if is_first_visit && can_be_created(other) && is_followed(other) {
                    pending.push(other);
                }
            }
        }
        let is_object = |entry: &&Entry| !matches!(entry.kind.as_str(), "INDEX" | "CONSTRAINT");
        needed.into_values().filter(is_object).collect()
    }

    /// Adapts the selection to a database that lacks the prerequisites whose IDs are in `absent`.
    pub fn adapt(&mut self, absent: &BTreeSet<u32>) -> Adaptation<'a> {
        let omitted_links = self.omit_broken_links(absent);
        let added_prerequisites = self.add_prerequisites(absent);
        Adaptation {
            added_prerequisites,
            omitted_links,
        }
    }

    fn omit_broken_links(&mut self, absent: &BTreeSet<u32>) -> Vec<OmittedLink<'a>> {
        let toc = self.toc;
        let mut omitted = Vec::new();
        for link in self
            .entries()
            .filter(|entry| LINKS.contains(&entry.kind.as_str()))
        {
            let mut dependencies = toc.dependencies(link);
            if let Some(needed) = dependencies.find(|it| absent.contains(&it.id) && !can_be_created(it)) {
                omitted.push(OmittedLink { link, needed });
            }
        }
        for broken in &omitted {
            for entry in self.with_parts(broken.link) {
                self.ids.remove(&entry.id);
            }
        }
        omitted
    }

    /// Adds the `absent` prerequisites that can be created, and returns them.
    fn add_prerequisites(&mut self, absent: &BTreeSet<u32>) -> Vec<&'a Entry> {
        let is_absent = |entry: &Entry| absent.contains(&entry.id);
        let mut added = self.collect_prerequisites(is_absent);
        added.retain(|entry| is_absent(entry) && can_be_created(entry));
        for entry in &added {
            // Omit `OWNED BY`, because a sequence added here belongs to a table that is not restored.
            let parts = self
                .with_parts(entry)
                .filter(|part| part.kind != "SEQUENCE OWNED BY");
            self.ids.extend(parts.map(|part| part.id));
        }
        added
    }

    /// Warnings about objects that depend on the selection and are not restored with it.
    pub fn not_restored(&self) -> Vec<String> {
        let mut warnings = self.dependent_warnings();
        // Large objects are stored outside the tables that refer to them.
        let with_oids = self.tables().into_iter().filter(|table| has_oid_column(table));
        warnings.extend(with_oids.map(|table| {
            format!(
                "large objects that {} refers to are not restored",
                table.describe()
            )
        }));
        warnings
    }

    /// Returns one warning for each unselected object that depends on the selection, directly or not.
    fn dependent_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        // An entry gets a warning if it depends on one in `affected`, which starts as the selection. Entries in
        // `covered` are skipped, because they are selected or are part of an object that already has a warning.
        let mut affected = self.ids.clone();
        let mut covered = self.ids.clone();
        // An archive lists each object after its dependencies.
        for entry in &self.toc.entries {
            if covered.contains(&entry.id) || entry.kind == "INDEX ATTACH" {
                continue;
            }
            let affected_dependencies = self.toc.dependencies(entry);
            let affected_dependencies = affected_dependencies.filter(|cause| affected.contains(&cause.id));
            // If there are several causes, prefer to name a relation.
            if let Some(cause) = affected_dependencies.max_by_key(|cause| cause.is_relation()) {
                warnings.push(format!(
                    "{} is not restored, although it depends on {}",
                    entry.describe(),
                    cause.describe()
                ));
                covered.extend(self.with_parts(entry).map(|part| part.id));
                // Warn about this object's dependents too, such as a view on a view, but not about those of another
                // table.
                if !entry.is_table() {
                    affected.insert(entry.id);
                }
            }
        }
        warnings
    }

    pub fn definitions(&self) -> Definitions<'a> {
        let (mut before_rows, mut after_rows) = (Vec::new(), Vec::new());
        let (mut attachments, mut trigger_states) = (Vec::new(), Vec::new());
        for entry in self.entries() {
            if self.attaches_to_unselected_table(entry) {
                attachments.push(entry);
                continue;
            }
            match entry.section {
                Section::Data => {}
                Section::PreData => before_rows.push(entry),
                Section::PostData | Section::None if sets_trigger_state(entry) => trigger_states.push(entry),
                Section::PostData | Section::None => after_rows.push(entry),
            }
        }
        // Attach partitions to an unselected table only after their indexes are restored. Attaching to an existing
        // table creates missing indexes, which would conflict with the restored ones.
        after_rows.extend(attachments);
        // Attaching creates the inherited triggers, so a partition can enable or disable them only afterward.
        after_rows.extend(trigger_states);
        Definitions {
            before_rows,
            after_rows,
        }
    }

    fn attaches_to_unselected_table(&self, entry: &Entry) -> bool {
        let mut tables = self.toc.dependencies(entry).filter(|it| it.is_table());
        entry.kind == "TABLE ATTACH" && tables.any(|table| !self.contains(table))
    }

    /// The rows and the sequence values.
    pub fn data(&self) -> Vec<&'a Entry> {
        self.entries()
            .filter(|entry| entry.section == Section::Data)
            .collect()
    }
}

/// Returns whether the restore creates this kind of prerequisite if the target database lacks it.
fn can_be_created(entry: &Entry) -> bool {
    CREATED_IF_ABSENT.contains(&entry.kind.as_str())
}

fn sets_trigger_state(entry: &Entry) -> bool {
    entry.kind == "TRIGGER" && entry.definition.trim_start().starts_with("ALTER ")
}

/// Returns whether the table has a column of type `oid` or `lo`, which may refer to large objects.
fn has_oid_column(table: &Entry) -> bool {
    // Skip the first word of each line, which is the column's name.
    let words = table
        .definition
        .lines()
        .flat_map(|line| line.split_whitespace().skip(1));
    words
        .map(|word| word.trim_end_matches([',', '[', ']']))
        .any(|word| word == "oid" || word.ends_with(".lo"))
}
