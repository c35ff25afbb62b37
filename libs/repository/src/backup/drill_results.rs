//! Stores the results of restore drills (test restores) in the repository that holds the tested backups. Results are
//! kept per incarnation (one cluster name and system identifier).

use crate::error::Error;
use crate::format::envelope::Kind;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use std::collections::BTreeMap;

impl Repository {
    /// Stores the JSON result of drill `id`.
    pub async fn put_drill_result(
        &self,
        incarnation: &IncarnationKey,
        id: &str,
        json: Vec<u8>,
    ) -> Result<(), Error> {
        // In an encrypted repository, each result gets its own key. `Evidence` is the object kind of drill results.
        let writer = self.with_new_data_key(incarnation, id).await?;
        writer
            .create(incarnation.drill(id), Kind::Evidence, id, BTreeMap::new(), json)
            .await
            .map(|_| ())
    }

    /// Returns the ID and JSON result of every drill, sorted by name.
    ///
    /// # Errors
    /// Fails if the listing fails or an object is damaged.
    pub async fn drill_results(&self, incarnation: &IncarnationKey) -> Result<Vec<(String, Vec<u8>)>, Error> {
        let mut found = Vec::new();
        for listed in self.list(&incarnation.drills()).await? {
            let (header, json) = self.read(&listed.key).await?;
            found.push((header.name, json));
        }
        Ok(found)
    }
}
