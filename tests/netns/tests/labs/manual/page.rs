//! Reads the commands of a page of the manual, with the output that it shows for them.

use anyhow::{Context, Result, bail};

/// A `sh` block, and the `text` block after it if there is one.
#[derive(Debug, PartialEq)]
pub struct Step {
    pub script: String,
    pub shown: String,
}

pub fn read(page: &str) -> Result<Vec<Step>> {
    parse(&std::fs::read_to_string(netns::artifacts::repository_file(page))?)
}

/// The steps from a heading up to the next one.
pub fn read_section(page: &str, heading: &str) -> Result<Vec<Step>> {
    let text = std::fs::read_to_string(netns::artifacts::repository_file(page))?;
    let (_, rest) = text.split_once(&format!("# {heading}\n")).with_context(|| format!("no heading `{heading}`"))?;
    parse(rest.split("\n##").next().unwrap_or_default())
}

fn parse(page: &str) -> Result<Vec<Step>> {
    let mut steps: Vec<Step> = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        match block.split_once('\n') {
            Some(("sh", script)) => steps.push(Step { script: script.to_owned(), shown: String::new() }),
            Some(("text", shown)) => steps.last_mut().context("output before any command")?.shown.push_str(shown),
            _ => bail!("the test cannot run this block:\n{block}"),
        }
    }
    Ok(steps)
}

impl Step {
    /// Each line that the page shows must match a line of the output, and no two the same. `…` stands for any text.
    pub fn check(&self, output: &str) -> Result<()> {
        let mut lines: Vec<&str> = output.lines().collect();
        for shown in self.shown.lines() {
            let found = lines.iter().position(|line| matches(shown, line));
            lines.remove(found.with_context(|| format!("`{shown}` is not in the output:\n{output}"))?);
        }
        Ok(())
    }
}

fn matches(shown: &str, line: &str) -> bool {
    let mut pieces = shown.split('…').map(str::trim);
    let Some(mut rest) = line.trim().strip_prefix(pieces.next().unwrap_or_default()) else { return false };
    for piece in pieces {
        let Some((_, after)) = rest.split_once(piece) else { return false };
        rest = after;
    }
    rest.is_empty() || shown.ends_with('…')
}

#[test]
fn output_must_have_every_line_that_the_page_shows() -> Result<()> {
    let steps = parse("Run:\n```sh\nls\n```\n\n```text\n… n1 … ready\n… n2 …\n```\n")?;
    assert!(steps[0].check("ID Name\n7f n1 dc1 ready\n8a n2 dc1 down\n").is_ok());
    assert!(steps[0].check("7f n1 dc1 down\n8a n2 dc1 ready\n").is_err());
    assert!(steps[0].check("7f n1 dc1 ready\n").is_err());
    Ok(())
}
