//! Takes the README's screenshots again.

use crate::build::root;
use crate::ci;
use crate::setup::{self, Package};
use anyhow::{Context, Result};

/// What the lab calls them, and their names in docs/images/.
const CHOSEN: [(&str, &str); 2] =
    [("service-map-wide-dark.png", "service-map.png"), ("job-failure-wide-light.png", "job-failure.png")];

pub fn run() -> Result<()> {
    let font = Package::new("fonts-inter", "/usr/share/fonts/opentype/inter", "is the font of the screenshots");
    setup::ensure_installed(&[font])?;
    ci::test(&["--test", "labs", "--", "--ignored", "traffic::screenshots"].map(str::to_owned))?;
    let (taken, images) = (root().join("target/screenshots"), root().join("docs/images"));
    for (from, to) in CHOSEN {
        std::fs::copy(taken.join(from), images.join(to)).with_context(|| format!("failed to copy {from}"))?;
    }
    println!("Updated {}. All pages are in {}.", images.display(), taken.display());
    Ok(())
}
