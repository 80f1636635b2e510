//! The HTTP client that `meshctl dev -example` and the example's server share.

use anyhow::{Result, ensure};
use http_client::blocking::{Body, Client};
use http_client::{Method, Request};
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a request without a proxy, as all of the example's addresses are on this machine. Returns the response's body.
pub fn send(method: Method, url: &str, body: impl Into<Body>) -> Result<String> {
    let request = Request::builder().method(method).uri(url).body(body.into())?;
    let response = Client { timeout: Some(REQUEST_TIMEOUT), ..Client::default() }.send(request)?;
    ensure!(response.status().is_success(), "unexpected status {}", response.status());
    Ok(response.into_body().text()?)
}

/// Uses a new connection each time, so that successive requests show the load balancing.
pub(super) async fn fetch(url: String) -> Result<String> {
    tokio::task::spawn_blocking(move || send(Method::GET, &url, ())).await?
}
