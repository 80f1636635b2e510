//! Estimates the work of parsing a text, before it is parsed. The parser compares each key of an object with all
//! earlier ones, so a single object of 1 MiB would take many seconds.

use crate::budget::{Budget, BudgetExceeded, comparison_work};
use crate::formatter::{TokenKind, token};

/// Templates within templates are scanned again at each level. The parser rejects deeper ones.
const TEMPLATE_DEPTH_MAX: usize = 256;

pub(crate) fn charge(text: &str, budget: &mut Budget) -> Result<(), BudgetExceeded> {
    scan(text, 0, budget).map(drop)
}

/// Scans up to the end, or up to the `}` that ends a template sequence. Returns the rest.
fn scan<'t>(mut rest: &'t str, depth: usize, budget: &mut Budget) -> Result<&'t str, BudgetExceeded> {
    // For each open brace, the number of keys so far; `None` for a block.
    let mut open: Vec<Option<usize>> = Vec::new();
    let mut follows_name = false;
    loop {
        rest = rest.trim_start();
        let Some(first) = rest.chars().next() else { return Ok(rest) };
        let (kind, length) = token(first, rest);
        let (text, after) = rest.split_at_checked(length).unwrap_or((rest, ""));
        budget.charge(text.len())?;
        rest = after;
        match (kind, text) {
            (TokenKind::Comment, _) => continue,
            (TokenKind::Text, _) if depth < TEMPLATE_DEPTH_MAX => scan_template(text, depth + 1, budget)?,
            (TokenKind::Punctuation, "{") => open.push((!follows_name).then_some(0)),
            (TokenKind::Punctuation, "}") if open.is_empty() && depth > 0 => return Ok(rest),
            (TokenKind::Punctuation, "}") => {
                open.pop();
            }
            (TokenKind::Punctuation, "=" | ":") => {
                if let Some(Some(keys)) = open.last_mut() {
                    budget.charge(comparison_work(*keys + 1) - comparison_work(*keys))?;
                    *keys += 1;
                }
            }
            _ => {}
        }
        follows_name = kind != TokenKind::Punctuation && !matches!(text, "in" | "if");
    }
}

/// Scans the `${…}` and `%{…}` sequences of a string or a heredoc.
fn scan_template(mut rest: &str, depth: usize, budget: &mut Budget) -> Result<(), BudgetExceeded> {
    while let Some((before, after)) = rest.split_once('{') {
        let is_sequence = before.ends_with(['$', '%']) && !before.ends_with("$$") && !before.ends_with("%%");
        rest = if is_sequence { scan(after, depth, budget)? } else { after };
    }
    Ok(())
}
