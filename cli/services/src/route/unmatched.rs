//! `meshctl route unmatched`, which is also a section of `meshctl route`.

use super::caller_name;
use super::scope::{Node, ask_either, widest};
use anyhow::Result;
use cli_base::client::Endpoint;
use cli_base::output::{Reply, columns, row};
use traffic::unmatched::UnmatchedCalls;

pub fn run(endpoint: &Endpoint, node: Option<Node<'_>>, json: bool) -> Result<()> {
    fetch(endpoint, node)?.print(json, |unmatched| render(&unmatched))
}

/// Not every token may read the list.
pub fn print_section(endpoint: &Endpoint, node: Option<Node<'_>>) {
    if let Ok(unmatched) = fetch(endpoint, node).and_then(|reply| reply.decode())
        && !unmatched.calls.is_empty()
    {
        println!("\nUnmatched calls\n{}", render(&unmatched));
    }
}

fn fetch(endpoint: &Endpoint, node: Option<Node<'_>>) -> Result<Reply<UnmatchedCalls>> {
    ask_either(node, "unmatched", |path| widest(endpoint).get(path))
}

fn render(unmatched: &UnmatchedCalls) -> String {
    let mut rows = vec![row(["Caller", "Wanted", "Calls", "Cause"])];
    for call in &unmatched.calls {
        rows.push(vec![caller_name(&call.caller), call.wanted.clone(), call.count.to_string(), call.cause.clone()]);
    }
    let mut text =
        if unmatched.calls.is_empty() { "No unmatched calls in the last minute".to_owned() } else { columns(&rows) };
    if unmatched.nodes_missing > 0 {
        text += &format!("\nNodes that are not included: {}; -node asks one", unmatched.nodes_missing);
    }
    text
}
