//! Analyzes `ALTER DOMAIN` and `ALTER TYPE` for the DDL linter. Strings such as `H65` are lint rule IDs (see
//! `docs/ddl-rules.md`).

use super::super::lock::LockMode::Share;
use super::super::{Analyzer, Severity};
use crate::model::{DomainAction, Name, TypeAction, quote};

impl Analyzer<'_> {
    pub(super) fn alter_domain(&mut self, domain: &Name, action: &DomainAction) {
        let domain = &self.catalog.resolve_type(domain);
        match action {
            DomainAction::Rename(_) | DomainAction::SetSchema(_) => {
                let message = format!("Clients that still use the old name of {domain} fail immediately.");
                self.danger(domain, "H65", message, String::new());
            }
            DomainAction::AddConstraint {
                not_valid: false,
                name,
                body,
            } => {
                let name = name.clone().unwrap_or_else(|| format!("{}_check", domain.name));
                self.add_domain_constraint(domain, &name, body);
            }
            DomainAction::SetNotNull => {
                let name = format!("{}_not_null", domain.name);
                self.add_domain_constraint(domain, &name, "CHECK (VALUE IS NOT NULL)");
            }
            // This also scans the tables, but it is already the recommended form and is not reported.
            DomainAction::ValidateConstraint(_) if self.may_be_in_use(domain) => {
                self.scan_domain_users(domain)
            }
            _ => {}
        }
    }

    /// Returns false if the current file has created the domain, or all tables that use it.
    fn may_be_in_use(&self, domain: &Name) -> bool {
        if self.catalog.is_new(domain) {
            return false;
        }
        let tables = self.catalog.users_of_domain(domain);
        // Without a schema dump, the catalog is not `complete`, so unknown tables may use the domain.
        !self.catalog.complete || tables.iter().any(|table| !self.catalog.is_new(table))
    }

    fn scan_domain_users(&mut self, domain: &Name) {
        for table in self.catalog.users_of_domain(domain) {
            self.lock(&table, Share);
            self.scan(&table);
        }
    }

    /// Analyzes a constraint that is validated immediately, and suggests adding it as `NOT VALID`.
    fn add_domain_constraint(&mut self, domain: &Name, name: &str, body: &str) {
        if !self.may_be_in_use(domain) {
            return;
        }
        self.scan_domain_users(domain);
        let name = quote(name);
        let safe_sql = format!(
            "ALTER DOMAIN {domain} ADD CONSTRAINT {name} {body} NOT VALID;\n\
             -- run off-peak, because validation still blocks writes:\n\
             ALTER DOMAIN {domain} VALIDATE CONSTRAINT {name};"
        );
        let hint = if self.catalog.complete {
            ""
        } else {
            "; use --schema to list the tables"
        };
        let message =
            format!("Every table with a column of type {domain} is scanned while writes are blocked{hint}.");
        self.danger(domain, "H66", message, safe_sql);
        if !self.catalog.complete {
            // Without the whole schema, the scanned tables are unknown, so record the domain in their place.
            self.analysis.scans.insert(domain.clone());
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
