//! Fuzz targets for job files and variable files. Each takes any bytes and panics only if a property is violated.

use jobspec::{Inputs, parse_hcl_with};
use usertext::encoding::{decode, normalize};

/// A file is accepted, or refused with a position in it; and saving it on Windows does not change which.
pub fn job_file(bytes: &[u8]) {
    let Ok(text) = decode(bytes) else { return };
    let parse = |text: &str| parse_hcl_with("fuzz.hcl", text, &Inputs::default()).map(|taken| taken.job);
    let outcome = parse(&text);
    if let Err(refusal) = &outcome {
        let lines = normalize(&text).split('\n').count();
        assert!(!refusal.problems.is_empty());
        assert!(refusal.problems.iter().all(|problem| (1..=lines + 1).contains(&problem.line)), "{refusal}");
    }
    if let Some(windows) = on_windows(&text) {
        assert_eq!(parse(&windows), outcome);
    }
}

/// A variable file gives the same values or the same error when it is saved on Windows.
pub fn var_file(bytes: &[u8]) {
    let Ok(text) = decode(bytes) else { return };
    let read = |text: &str| {
        let mut inputs = Inputs::default();
        inputs.read_file("fuzz.vars", text).map(|()| format!("{inputs:?}"))
    };
    let outcome = read(&text);
    if let Some(windows) = on_windows(&text) {
        assert_eq!(read(&windows), outcome);
    }
}

fn on_windows(text: &str) -> Option<String> {
    let fits = text.len() < jobspec::SOURCE_BYTES_MAX / 4 && !text.contains('\r');
    fits.then(|| format!("\u{feff}{}", text.replace('\n', "\r\n")))
}
