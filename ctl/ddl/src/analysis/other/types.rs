//! Analyzes `ALTER DOMAIN` and `ALTER TYPE` for the DDL linter. Strings such as `H65` are lint rule IDs (see
//! `docs/ddl-rules.md`).

use super::super::lock::LockMode::Share;
use super::super::{Analyzer, Severity};
use crate::model::{DomainAction, Name, TypeAction, quote};

impl Analyzer<'_> {
    pub(super) fn alter_domain(&mut self, domain: &Name, action: &DomainAction) {
        // `VALIDATE CONSTRAINT` also scans the tables, but it is already the recommended form and is not reported.
        let (scans, report_scan) = match action {
            DomainAction::AddConstraint { not_valid: false, .. } | DomainAction::SetNotNull => (true, true),
            DomainAction::ValidateConstraint(_) => (true, false),
            _ => (false, false),
        };
        let domain = &self.catalog.resolve_type(domain);
        if let DomainAction::Rename(_) | DomainAction::SetSchema(_) = action {
            let message = format!("Clients that still use the old name of {domain} fail immediately.");
            self.danger(domain, "H65", message, String::new());
        }
        if !scans || self.catalog.is_new(domain) {
            return;
        }
        let tables_using_domain = self.catalog.users_of_domain(domain);
        if self.catalog.complete && tables_using_domain.iter().all(|table| self.catalog.is_new(table)) {
            return;
        }
        for table in &tables_using_domain {
            self.lock(table, Share);
            self.scan(table);
        }
        if report_scan {
            let safe = match action {
                DomainAction::AddConstraint { name, body, .. } => {
                    let name = quote(&name.clone().unwrap_or_else(|| format!("{}_check", domain.name)));
                    format!(
                        "ALTER DOMAIN {domain} ADD CONSTRAINT {name} {body} NOT VALID;\n-- run off-peak, because validation still blocks writes:\nALTER DOMAIN {domain} VALIDATE CONSTRAINT {name};"
                    )
                }
                _ => format!(
                    "ALTER DOMAIN {domain} ADD CONSTRAINT {0} CHECK (VALUE IS NOT NULL) NOT VALID;\n-- run off-peak, because validation still blocks writes:\nALTER DOMAIN {domain} VALIDATE CONSTRAINT {0};",
                    quote(&format!("{}_not_null", domain.name))
                ),
            };
            let message = format!(
                "Every table with a column of type {domain} is scanned while writes are blocked{}.",
                if self.catalog.complete {
                    String::new()
                } else {
                    "; use --schema to list the tables".to_owned()
                }
            );
            self.danger(domain, "H66", message, safe);
            if !self.catalog.complete {
                // Without the whole schema, the scanned tables are unknown, so record the domain in their place.
                self.analysis.scans.insert(domain.clone());
            }
        }
    }

    pub(super) fn alter_type(&mut self, name: &Name, action: &TypeAction) {
        let name = self.catalog.resolve_type(name);
        match action {
            TypeAction::RenameValue => {
                let message =
                    format!("Clients that still use the old enum label of {name} fail immediately.");
                self.danger(&name, "H65", message, String::new());
            }
            TypeAction::Rename(_) | TypeAction::SetSchema(_) => {
                let message = format!("Clients that still use the old name of {name} fail immediately.");
                self.danger(&name, "H65", message, String::new());
            }
            TypeAction::Attribute => {
                let message = format!(
                    "Type {name} changes immediately for every table and function that uses it; typed tables are locked and rewritten."
                );
                self.add_relation_finding(&name, "H65", Severity::Warning, message, String::new());
            }
            TypeAction::AddValue(_) | TypeAction::Other => {}
        }
    }
}
