//! Reads the table of contents of an archive in `pg_dump`'s custom or directory format.
//!
//! The output of `pg_restore --list` is ambiguous for names with spaces, and lacks the definitions.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::RangeInclusive;

/// Archive versions 1.14 to 1.16 are written by PostgreSQL 12 to 19.
const MINOR_VERSIONS: RangeInclusive<u8> = 14..=16;
const CUSTOM_FORMAT: u8 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Section {
    /// Comments, privileges and security labels.
    None,
    PreData,
    Data,
    PostData,
}

/// One object in the table of contents.
#[derive(Debug)]
pub struct Entry {
    pub id: u32,
    /// Such as `TABLE` or `FK CONSTRAINT`.
    pub kind: String,
    /// The schema name. Like `name`, it is in the encoding of the archive.
    pub schema: Vec<u8>,
    pub name: Vec<u8>,
    pub section: Section,
    pub definition: String,
    /// The definition in the encoding of the archive.
    pub raw_definition: Vec<u8>,
    pub dependencies: Vec<u32>,
}

impl Entry {
    pub fn is_relation(&self) -> bool {
        self.is_table() || matches!(self.kind.as_str(), "VIEW" | "MATERIALIZED VIEW" | "SEQUENCE")
    }

    pub fn is_table(&self) -> bool {
        matches!(self.kind.as_str(), "TABLE" | "FOREIGN TABLE")
    }

    /// Whether this is a table with its own storage.
    pub fn stores_rows(&self) -> bool {
        self.kind == "TABLE" && !self.definition.contains("\nPARTITION BY ")
    }

    pub fn is_unlogged(&self) -> bool {
        self.stores_rows() && self.definition.starts_with("CREATE UNLOGGED ")
    }

    /// Identifies the object across archives of the same database.
    pub fn key(&self) -> (&str, &[u8], &[u8]) {
        (&self.kind, &self.schema, &self.name)
    }

    pub fn qualified_name(&self) -> String {
        let name = String::from_utf8_lossy(&self.name);
        match String::from_utf8_lossy(&self.schema).as_ref() {
            "" => name.into_owned(),
            schema => format!("{schema}.{name}"),
        }
    }

    /// The type and the name, for messages.
    pub fn describe(&self) -> String {
        let kind = match self.kind.as_str() {
            "FK CONSTRAINT" => "foreign key".to_owned(),
            "PUBLICATION TABLE" => "publication membership".to_owned(),
            "TABLE ATTACH" => "attachment of partition".to_owned(),
            other => other.to_lowercase(),
        };
        format!("{kind} \"{}\"", self.qualified_name())
    }
}

/// The table of contents of an archive.
#[derive(Debug)]
pub struct Toc {
    /// The entries, in the order in which they must be restored.
    pub entries: Vec<Entry>,
    /// The index of each entry in `entries`, by ID.
    positions: BTreeMap<u32, usize>,
    pub encoding: String,
}

impl Toc {
    /// Reads the archive's header and the table of contents that follows it.
    pub fn read(input: impl Read) -> io::Result<Toc> {
        let mut reader = Reader { input, int_size: 0 };
        // The header starts with the magic bytes, a three-part version, the sizes of integers and offsets, and the
        // format.
        let [magic @ .., major, minor, _, int_size, offset_size, format] = reader.array::<11>()?;
        if magic != *b"PGDMP" || !(1..=4).contains(&int_size) {
            return Err(invalid("not a pg_dump archive"));
        }
        if major != 1 || !MINOR_VERSIONS.contains(&minor) {
            return Err(invalid(&format!("unsupported archive version {major}.{minor}")));
        }
        reader.int_size = int_size;
        // Skip the compression method, the creation time, the database name and two version strings.
        // An integer is stored as a sign byte and `int_size` bytes. The compression method is one byte since version
        // 1.15, and an integer before that. The creation time is seven integers.
        let int_bytes = u64::from(int_size) + 1;
        reader.bytes(if minor >= 15 { 1 } else { int_bytes })?;
        reader.bytes(7 * int_bytes)?;
        reader.skip_strings(3)?;
        let mut entries = Vec::new();
        // The number of entries comes first.
        for _ in 0..reader.int()? {
            entries.push(reader.entry(minor)?);
            // Skip the location of the entry's data: a flag and an offset, or a file name in the directory format.
            if format == CUSTOM_FORMAT {
                reader.bytes(u64::from(offset_size) + 1)?;
            } else {
                reader.skip_strings(1)?;
            }
        }
        // The definition of the `ENCODING` entry has the form `SET client_encoding = 'UTF8';`.
        let setting = entries.iter().find(|entry| entry.kind == "ENCODING");
        let encoding = setting
            .and_then(|entry| entry.definition.split('\'').nth(1))
            .filter(|name| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_'))
            .ok_or_else(|| invalid("the archive has no valid encoding"))?
            .to_owned();
        Ok(Toc {
            positions: entries
                .iter()
                .zip(0..)
                .map(|(entry, at)| (entry.id, at))
                .collect(),
            entries,
            encoding,
        })
    }

    pub fn dependencies<'a>(&'a self, entry: &'a Entry) -> impl Iterator<Item = &'a Entry> {
        let positions = entry.dependencies.iter().filter_map(|id| self.positions.get(id));
        positions.map(|at| &self.entries[*at])
    }
}

fn invalid(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

/// Decodes the integers, strings and entries of an archive.
struct Reader<R> {
    input: R,
    /// The number of bytes in an integer's magnitude, from the header.
    int_size: u8,
}

impl<R: Read> Reader<R> {
    /// Reads one entry. `minor` is the archive's minor version.
    fn entry(&mut self, minor: u8) -> io::Result<Entry> {
        let id = u32::try_from(self.int()?).map_err(|_| invalid("invalid entry ID"))?;
        // Skip the flag for whether the entry has data, and two OIDs.
        self.int()?;
        self.skip_strings(2)?;
        let name = self.string()?.unwrap_or_default();
        let kind = self.text()?;
        let section = match self.int()? {
            1 => Section::None,
            2 => Section::PreData,
            3 => Section::Data,
            4 => Section::PostData,
            _ => return Err(invalid("invalid section")),
        };
        let raw_definition = self.string()?.unwrap_or_default();
        let definition = String::from_utf8_lossy(&raw_definition).into_owned();
        // Skip the `DROP` and `COPY` statements.
        self.skip_strings(2)?;
        let schema = self.string()?.unwrap_or_default();
        // Skip the tablespace, the access method, the relkind, the owner and an obsolete flag.
        self.skip_strings(2)?;
        if minor >= 16 {
            self.int()?;
        }
        self.skip_strings(2)?;
        // The dependencies are entry IDs in text form, terminated by a NULL string.
        let mut dependencies = Vec::new();
        while let Some(id) = self.string()? {
            let id = String::from_utf8_lossy(&id).parse();
            dependencies.push(id.map_err(|_| invalid("invalid dependency"))?);
        }
        Ok(Entry {
            id,
            kind,
            schema,
            name,
            section,
            definition,
            raw_definition,
            dependencies,
        })
    }

    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.input.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn bytes(&mut self, length: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        if self.input.by_ref().take(length).read_to_end(&mut bytes)? as u64 != length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(bytes)
    }

    /// Reads an integer: a sign byte, and the magnitude with the least significant byte first.
    fn int(&mut self) -> io::Result<i64> {
        let [sign] = self.array()?;
        let mut magnitude = [0; 8];
        self.input
            .read_exact(&mut magnitude[..usize::from(self.int_size)])?;
        let magnitude = i64::from_le_bytes(magnitude);
        Ok(if sign == 0 { magnitude } else { -magnitude })
    }

    /// Reads a length-prefixed string. A negative length stands for NULL.
    fn string(&mut self) -> io::Result<Option<Vec<u8>>> {
        let length = u64::try_from(self.int()?).ok();
        length.map(|length| self.bytes(length)).transpose()
    }

    /// Reads a string as UTF-8, replacing invalid bytes. NULL becomes the empty string.
    fn text(&mut self) -> io::Result<String> {
        Ok(String::from_utf8_lossy(&self.string()?.unwrap_or_default()).into_owned())
    }

    fn skip_strings(&mut self, count: usize) -> io::Result<()> {
        (0..count).try_for_each(|_| self.string().map(drop))
    }
}
