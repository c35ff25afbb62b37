//! Lists the objects and directories of a store.
//!
//! A listing of objects arrives in pages. After a failed attempt, it continues behind the last object that was visited.

use super::retry::Attempts;
use super::{ListedObject, Store};
use crate::error::Error;
use futures::StreamExt;
use object_store::path::Path;

/// The number of listing entries per page, which matches what the stores return.
const LIST_PAGE_SIZE: usize = 1000;

/// The state of a listing that survives a failed attempt.
#[derive(Default)]
struct ListingCursor {
    /// The key of the last object that was visited.
    last_key: Option<Path>,
    /// The failed attempts since that object.
    attempts: Attempts,
}

impl Store {
    /// Lists every object under `prefix`, sorted by key.
    pub(crate) async fn list(&self, prefix: &str) -> Result<Vec<ListedObject>, Error> {
        let mut found = Vec::new();
        self.list_each(prefix, |object| found.push(object)).await?;
        found.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(found)
    }

    /// Calls `visit` with every object under `prefix`, in any order. The timeout applies to each page.
    pub(crate) async fn list_each(
        &self,
        prefix: &str,
        mut visit: impl FnMut(ListedObject),
    ) -> Result<(), Error> {
        let mut cursor = ListingCursor::default();
        while let Err(error) = self.continue_listing(prefix, &mut cursor, &mut visit).await {
            cursor.attempts.wait(self, error).await?;
        }
        Ok(())
    }

    /// Makes one attempt to visit the objects after `cursor`, and advances it.
    async fn continue_listing(
        &self,
        prefix: &str,
        cursor: &mut ListingCursor,
        visit: &mut impl FnMut(ListedObject),
    ) -> Result<(), Error> {
        let (inner, path) = self.client_and_path(prefix);
        // Only buckets are retried, and they list in the order of the keys.
        let objects = match &cursor.last_key {
            Some(last_key) => inner.list_with_offset(Some(&path), last_key),
            None => inner.list(Some(&path)),
        };
        let mut pages = objects.ready_chunks(LIST_PAGE_SIZE);
        loop {
            // The future must own the stream, so it hands the stream back together with the page.
            let next = async move {
                let page = pages.next().await;
                Ok((pages, page))
            };
            let answer = self.with_timeout(self.timeout, "list", prefix, next).await?;
            let (remaining_pages, page) = answer.map_err(self.store_error("list", prefix))?;
            pages = remaining_pages;
            let Some(page) = page else { return Ok(()) };
            for meta in page {
                let meta = match meta {
                    Ok(meta) => meta,
                    Err(error) => return Err(self.store_error("list", prefix)(error)),
                };
                cursor.last_key = Some(meta.location.clone());
                cursor.attempts = Attempts::default();
                visit(meta.into());
            }
        }
    }

    /// Lists the names of the directories directly under `prefix`.
    pub(crate) async fn list_dirs(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let attempt = || async {
            let (inner, path) = self.client_and_path(prefix);
            let listing = async move { inner.list_with_delimiter(Some(&path)).await };
            let answer = self.with_timeout(self.timeout, "list", prefix, listing).await?;
            answer.map_err(self.store_error("list", prefix))
        };
        let dirs = self.retry(attempt).await?.common_prefixes;
        let mut names = Vec::from_iter(dirs.iter().filter_map(|dir| dir.filename().map(str::to_owned)));
        names.sort();
        Ok(names)
    }
}
