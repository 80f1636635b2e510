//! Fuzz targets for templates and env files. Each panics if an input breaks what must hold for all inputs.

use std::cell::Cell;
use std::collections::BTreeMap;
use template::{
    Content, Data, Delimiters, Dependency, Fetched, Inputs, KeyValue, OUTPUT_BYTES_MAX, RenderOutcome, Scope,
    ServiceEntry, Template, env_file,
};

/// More than the budget of a rendering pays for.
const FETCHES_MAX: usize = 20_000;

/// Has data for some requests of each outcome, and counts them.
#[derive(Default)]
struct Source {
    fetches: Cell<usize>,
}

impl Data for Source {
    fn fetch(&self, wanted: &Dependency) -> Fetched {
        self.fetches.set(self.fetches.get() + 1);
        let key = |path: String| Content::Keys(vec![KeyValue { path, value: br#"{"a":[1,"<"]}"#.to_vec() }]);
        Fetched::Found(match wanted {
            Dependency::Key(path) => key(path.clone()),
            Dependency::KeyPrefix(prefix) => key(format!("{prefix}/a/b")),
            Dependency::Service { name, .. } => {
                let status = "passing".to_owned();
                let tags = vec!["v1.2".to_owned()];
                Content::Services(vec![ServiceEntry { name: name.clone(), status, tags, ..ServiceEntry::default() }])
            }
            Dependency::Variable(path) => Content::Items([("path".to_owned(), path.clone())].into()),
            Dependency::Datacenters => Content::Datacenters(vec!["dc1".to_owned()]),
            Dependency::Scope => Content::Scope(Scope::default()),
            Dependency::File(_) => return Fetched::Refused("there are no files".to_owned()),
            Dependency::Nodes => return Fetched::Pending,
            _ => return Fetched::Absent,
        })
    }
}

/// Parses and renders a template. Errors point into the text, the work is bounded, and a second rendering is the same.
pub fn template(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let lines = 1..=text.split('\n').count() as u32;
    let template = match Template::parse(&text, Delimiters::default()) {
        Ok(template) => template,
        Err(error) => return assert!(lines.contains(&error.line), "{error}"),
    };
    let env = BTreeMap::new();
    let source = Source::default();
    let inputs = Inputs { env: &env, now: model::Timestamp(0), data: &source, error_on_missing_key: false };
    let rendering = template.render(&inputs);
    assert!(source.fetches.get() <= FETCHES_MAX);
    match &rendering.outcome {
        RenderOutcome::Text(text) => assert!(text.len() <= OUTPUT_BYTES_MAX),
        RenderOutcome::Pending(missing) => assert!(missing.is_subset(&rendering.dependencies)),
        RenderOutcome::Failed(error) => assert!(lines.contains(&error.line), "{error}"),
    }
    assert_eq!(template.render(&inputs), rendering);
}

/// Parses an env file. The result fits into a process's environment, is no larger than the file, and comes back the
/// same from a file that is written from it.
pub fn env_file(bytes: &[u8]) {
    let env = match env_file::parse(bytes) {
        Ok(env) => env,
        Err(error) => {
            return assert!((1..=bytes.split(|byte| *byte == b'\n').count()).contains(&error.line), "{error}");
        }
    };
    assert!(env.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() <= bytes.len());
    let mut written = String::new();
    for (name, value) in &env {
        assert!(!name.is_empty() && !name.contains(['=', '\0']) && !value.contains('\0'));
        let escaped: String = value.encode_utf16().map(|unit| format!("\\u{unit:04x}")).collect();
        written.push_str(&format!("export {name}=\"{escaped}\"\n"));
    }
    assert_eq!(env_file::parse(written.as_bytes()), Ok(env));
}
