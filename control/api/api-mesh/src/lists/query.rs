//! What all lists share: `?search`, `?status`, `?sort`, `?reverse`, `?offset` and `?limit`.

use api_core::request::params::{QueryOptions, number};
use api_core::response::HttpError;
use ordered::SharedSort;
use serde::Serialize;
use std::collections::BTreeMap;
use uuid::Uuid;

const LIMIT_DEFAULT: u64 = 50;
const LIMIT_MAX: u64 = 1000;

/// A record of a list.
pub(super) trait Listed: Sized + 'static {
    /// What the list can be sorted by. The first is the default, and orders records that are equal in another.
    const COLUMNS: &'static [(&'static str, Column<Self>)];

    fn status(&self) -> &'static str;

    fn matches(&self, search: &Search) -> bool;
}

/// The sort key of a record: by the text first, then by the number.
pub(super) type Column<T> = fn(&T) -> (&str, u128);

/// Text to look for, regardless of the case of ASCII letters.
pub(super) struct Search(String);

impl Search {
    pub fn is_in(&self, name: &str) -> bool {
        let text = self.0.as_bytes();
        text.is_empty() || name.as_bytes().windows(text.len()).any(|part| part.eq_ignore_ascii_case(text))
    }

    pub fn begins(&self, id: Uuid) -> bool {
        id.hyphenated().encode_lower(&mut Uuid::encode_buffer()).starts_with(&self.0)
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct List<Row> {
    /// The number of rows on all pages.
    pub total: usize,
    /// The records that the search finds, by status, whichever `?status` selects.
    pub statuses: BTreeMap<&'static str, usize>,
    pub rows: Vec<Row>,
}

pub(super) struct ListQuery<T> {
    search: Search,
    status: Option<String>,
    column: Column<T>,
    is_reversed: bool,
    offset: usize,
    limit: usize,
}

impl<T: Listed> ListQuery<T> {
    pub fn parse(options: &QueryOptions) -> Result<Self, HttpError> {
        if options.filter.is_some() || options.per_page.is_some() || options.has("next_token") {
            return Err(HttpError::bad_request(
                "filter, per_page and next_token are not supported on this route; use search, offset and limit",
            ));
        }

        let limit = number(options, "limit")?.unwrap_or(LIMIT_DEFAULT);
        if limit > LIMIT_MAX {
            return Err(HttpError::bad_request(format!("invalid limit `{limit}`: expected at most {LIMIT_MAX}")));
        }
        let size = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        Ok(Self {
            search: Search(options.get("search").unwrap_or_default().to_ascii_lowercase()),
            status: options.get("status").map(str::to_owned),
            column: column(options.get("sort"))?,
            is_reversed: options.is_true("reverse"),
            offset: size(number(options, "offset")?.unwrap_or(0)),
            limit: size(limit),
        })
    }

    /// Renders only the records of the page. Those that are equal in all keys stay in the given order.
    pub fn select<Row>(&self, mut records: Vec<T>, render: impl Fn(&T) -> Row) -> List<Row> {
        // Count the statuses before `?status` narrows the list, so that the counts cover the other statuses too.
        records.retain(|record| self.search.0.is_empty() || record.matches(&self.search));
        let mut statuses = BTreeMap::new();
        for record in &records {
            *statuses.entry(record.status()).or_default() += 1;
        }
        records.retain(|record| self.status.as_ref().is_none_or(|status| record.status() == status));

        let tie_break = T::COLUMNS[0].1;
        let mut keyed: Vec<_> = records.iter().map(|one| (((self.column)(one), tie_break(one)), one)).collect();
        keyed.shared_sort_by_key(|(key, _)| *key);
        if self.is_reversed {
            keyed.reverse();
        }
        let rows = keyed.iter().skip(self.offset).take(self.limit).map(|(_, record)| render(record)).collect();
        List { total: records.len(), statuses, rows }
    }
}

fn column<T: Listed>(name: Option<&str>) -> Result<Column<T>, HttpError> {
    let found = T::COLUMNS.iter().find(|(known, _)| name.is_none_or(|name| name == *known));
    found.map(|(_, column)| *column).ok_or_else(|| {
        let known: Vec<&str> = T::COLUMNS.iter().map(|(known, _)| *known).collect();
        let name = name.unwrap_or_default();
        HttpError::bad_request(format!("invalid sort `{name}`: expected one of {}", known.join(", ")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Record(&'static str, &'static str, u128);

    impl Listed for Record {
        const COLUMNS: &'static [(&'static str, Column<Self>)] =
            &[("name", |record| (record.0, 0)), ("size", |record| ("", record.2))];

        fn status(&self) -> &'static str {
            self.1
        }

        fn matches(&self, search: &Search) -> bool {
            search.is_in(self.0)
        }
    }

    fn sorted_by(name: &str) -> ListQuery<Record> {
        let search = Search(String::new());
        let column = column(Some(name)).unwrap();
        ListQuery { search, status: None, column, is_reversed: false, offset: 0, limit: 10 }
    }

    fn select(query: &ListQuery<Record>) -> List<&'static str> {
        let records = [("web", "up", 10), ("api", "up", 10), ("db", "down", 9), ("x-Web", "down", 100)];
        query.select(records.map(|(name, status, size)| Record(name, status, size)).into(), |record| record.0)
    }

    #[test]
    fn sorts_numbers_as_numbers_and_breaks_ties_by_the_first_column() {
        assert_eq!(select(&sorted_by("size")).rows, ["db", "api", "web", "x-Web"]);
        assert_eq!(select(&ListQuery { is_reversed: true, ..sorted_by("size") }).rows, ["x-Web", "web", "api", "db"]);
    }

    #[test]
    fn a_page_is_cut_after_sorting_and_counts_all_rows() {
        let page = |offset| select(&ListQuery { offset, limit: 3, ..sorted_by("name") });
        assert_eq!((page(0).rows, page(3).rows), (vec!["api", "db", "web"], vec!["x-Web"]));
        assert_eq!((page(usize::MAX).rows.len(), page(usize::MAX).total), (0, 4));
    }

    #[test]
    fn status_counts_follow_the_search_but_not_the_selected_status() {
        let search = Search("web".to_owned());
        let status = Some("down".to_owned());
        let list = select(&ListQuery { search, status, ..sorted_by("name") });
        assert_eq!((list.rows, list.total), (vec!["x-Web"], 1));
        assert_eq!(list.statuses, [("down", 1), ("up", 1)].into());
    }

    #[test]
    fn ids_match_only_at_their_beginning() {
        let begins = |text: &str| Search(text.to_owned()).begins(Uuid::from_u128(0xabcd_ef01_2345 << 80));
        assert!(begins("abcdef01-23") && !begins("cdef"));
    }

    #[test]
    fn an_unknown_column_is_refused_with_the_known_ones() {
        let error = column::<Record>(Some("age")).unwrap_err();
        assert_eq!(error.text(), "invalid sort `age`: expected one of name, size");
    }
}
