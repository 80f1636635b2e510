//! Pagination of lists (`?per_page`, `?next_token`, `?reverse`). The token is the key of the first
//! row of the next page.

use serde_json::Value;

/// The fields by which rows are ordered within their namespace. The first one that exists is used.
const KEYS: [&str; 4] = ["ID", "AccessorID", "Path", "Name"];

/// The sort key of a row. Records created by jobs (allocations, evaluations, deployments) are
/// ordered by creation.
fn key(row: &Value) -> String {
    let name = KEYS.iter().find_map(|key| row.get(key)?.as_str()).unwrap_or_default();
    if let Some(index) = row.get("JobID").and_then(|_| row["CreateIndex"].as_u64()) {
        // Keys are compared as text, so the index is padded to the 20 digits of a `u64`.
        return format!("{index:020}.{name}");
    }
    row["Namespace"].as_str().map_or_else(|| name.to_owned(), |namespace| format!("{namespace}.{name}"))
}

/// Selects and orders the rows of a response.
pub(crate) struct Page<'a> {
    pub token: Option<&'a str>,
    pub per_page: usize,
    pub is_reversed: bool,
}

impl Page<'_> {
    /// The rows of the page, and the token for the next one. It works even if the row it refers to
    /// has been removed.
    pub(crate) fn select(&self, mut rows: Vec<Value>) -> (Vec<Value>, Option<String>) {
        rows.sort_by_cached_key(key);
        if self.is_reversed {
            rows.reverse();
        }
        if let Some(token) = self.token {
            rows.retain(|row| if self.is_reversed { key(row).as_str() <= token } else { key(row).as_str() >= token });
        }
        let next = rows.get(self.per_page).map(key);
        rows.truncate(self.per_page);
        (rows, next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Reads all pages, two rows at a time.
    fn read_all_pages(rows: &[Value], is_reversed: bool) -> Vec<Value> {
        let mut seen = Vec::new();
        let mut token = None;
        loop {
            let request = Page { token: token.as_deref(), per_page: 2, is_reversed };
            let (page, next) = request.select(rows.iter().rev().cloned().collect());
            assert!(page.len() <= 2);
            seen.extend(page);
            token = next;
            if token.is_none() {
                return seen;
            }
        }
    }

    #[test]
    fn every_row_is_on_one_page() {
        let rows = [("a", "c"), ("a", "d"), ("b", "a"), ("b", "c"), ("c", "a")];
        let rows: Vec<Value> = rows.map(|(namespace, id)| json!({ "ID": id, "Namespace": namespace })).into();
        assert_eq!(read_all_pages(&rows, false), rows);
        let past_the_end = Page { token: Some("b"), per_page: 2, is_reversed: false };
        assert_eq!(past_the_end.select(rows[..1].to_vec()), (Vec::new(), None));
        let tokens = ["a", "b", "c"].map(|accessor| json!({ "AccessorID": accessor, "Name": "ci" }));
        let (_, next) = Page { token: None, per_page: 2, is_reversed: false }.select(tokens.into());
        assert_eq!(next.as_deref(), Some("c"), "token names are not unique");
    }

    #[test]
    fn job_records_are_ordered_by_create_index() {
        let rows = [(9, "f"), (10, "b"), (10, "c"), (200, "a"), (1000, "d")];
        let mut rows: Vec<Value> =
            rows.map(|(index, id)| json!({ "ID": id, "JobID": "web", "Namespace": "z", "CreateIndex": index })).into();
        assert_eq!(read_all_pages(&rows, false), rows);
        let newest_first = read_all_pages(&rows, true);
        rows.reverse();
        assert_eq!(newest_first, rows);
    }
}
