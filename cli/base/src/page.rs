//! The flags that filter a list and split it into pages.

use crate::client::{Endpoint, with_query};
use crate::output::Reply;
use anyhow::Result;
use clap::Args;
use serde::de::DeserializeOwned;

#[derive(Args, Default)]
pub struct Page {
    /// Only entries that match this expression, such as 'Status == "running"'
    #[arg(long, value_name = "EXPRESSION")]
    filter: Option<String>,
    /// At most this many entries
    #[arg(long, value_name = "COUNT")]
    per_page: Option<u32>,
    /// Start at the entry that the previous page named
    #[arg(long, value_name = "TOKEN")]
    page_token: Option<String>,
}

impl Page {
    pub fn is_set(&self) -> bool {
        self.filter.is_some() || self.per_page.is_some() || self.page_token.is_some()
    }

    /// Fetches the page and has `print` show it. How to get the next one goes to standard error.
    pub fn show<T: DeserializeOwned>(
        &self,
        endpoint: &Endpoint,
        path: &str,
        print: impl FnOnce(Reply<T>) -> Result<()>,
    ) -> Result<()> {
        let per_page = self.per_page.map(|count| count.to_string());
        let query = [("filter", &self.filter), ("per_page", &per_page), ("next_token", &self.page_token)];
        let (reply, next) =
            endpoint.get_page(&with_query(path, query.map(|(name, value)| (name, value.as_deref()))))?;
        print(reply)?;
        if let Some(token) = next {
            eprintln!("\nResults have been paginated. To get the next page, add: -page-token {token}");
        }
        Ok(())
    }

    /// As [`Page::show`], with [`Reply::print`].
    pub fn print<T: DeserializeOwned>(
        &self,
        endpoint: &Endpoint,
        path: &str,
        json: bool,
        render: impl FnOnce(T) -> String,
    ) -> Result<()> {
        self.show(endpoint, path, |reply| reply.print(json, render))
    }
}
