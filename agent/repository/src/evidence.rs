//! Stores the results of restore drills in the repository, with the backups that they tested.

use crate::envelope::Kind;
use crate::error::Error;
use crate::layout::Line;
use crate::repository::Repository;
use std::collections::BTreeMap;

impl Repository {
    /// Stores the JSON result of drill `id`.
    pub async fn keep_evidence(&self, line: &Line, id: &str, json: Vec<u8>) -> Result<(), Error> {
        let writer = self.encrypting(line, id).await?;
        writer
            .create(line.drill(id), Kind::Evidence, id, BTreeMap::new(), json)
            .await
            .map(|_| ())
    }

    /// Returns the ID and JSON result of every drill, sorted by name.
    ///
    /// # Errors
    /// Fails if the listing fails or an object is damaged.
    pub async fn evidence(&self, line: &Line) -> Result<Vec<(String, Vec<u8>)>, Error> {
        let mut found = Vec::new();
        for listed in self.list(&line.drills()).await? {
            let (header, json) = self.read(&listed.key).await?;
            found.push((header.name, json));
        }
        Ok(found)
    }
}
