//! A service's `build`, as arguments for the user's Docker or Podman.

use super::draft::Draft;
use crate::files::{exists, join};
use crate::load::long_syntax::{expand, is_remote};
use crate::plan::Build;
use crate::problem::Result;
use std::path::Path;

/// Keys with their flags. Each item or entry repeats the flag.
const FLAGS: [(&str, &str); 11] = [
    ("args", "build-arg"),
    ("cache_from", "cache-from"),
    ("cache_to", "cache-to"),
    ("entitlements", "allow"),
    ("labels", "label"),
    ("network", "network"),
    ("platforms", "platform"),
    ("shm_size", "shm-size"),
    ("ssh", "ssh"),
    ("tags", "tag"),
    ("target", "target"),
];

impl Draft<'_> {
    pub fn build(&mut self, image: &str) -> Result<Option<Build>> {
        let node = &self.service["build"];
        if !node.is_set() {
            return Ok(None);
        }
        let context = node.required("context")?;
        let inline_dockerfile = node["dockerfile_inline"].non_empty()?.map(str::to_owned);
        let mut arguments = vec![format!("--tag={image}")];
        if inline_dockerfile.is_none() {
            let written = node["dockerfile"].non_empty()?.unwrap_or("Dockerfile");
            let file = if is_remote(context) { written.into() } else { join(Path::new(context), written) };
            // Applications publish their file with `build`, for their own developers.
            if !is_remote(context) && self.service["image"].is_set() && !exists(self.files, &file) {
                self.findings.warn(node, format!("there is no {written}, so {image} is pulled and not built"));
                return Ok(None);
            }
            if node["dockerfile"].is_set() {
                arguments.push(format!("--file={}", file.display()));
            }
        }

        if node["platforms"].items().len() > 1 {
            return Err(node["platforms"].problem("a pushed image has one platform; keep that of the nodes"));
        }
        if let Some(platform) = self.service["platform"].non_empty()?
            && !node["platforms"].is_set()
        {
            arguments.push(format!("--platform={platform}"));
        }
        for (key, flag) in FLAGS {
            let Ok(entries) = node[key].map() else {
                arguments.extend(node[key].texts()?.iter().map(|text| format!("--{flag}={text}")));
                continue;
            };
            for (name, value) in entries {
                arguments.push(format!("--{flag}={name}{}{}", if value.is_set() { "=" } else { "" }, value.text()?));
            }
        }
        for (key, flag) in [("no_cache", "--no-cache"), ("pull", "--pull")] {
            if node[key].flag(false)? {
                arguments.push(flag.to_owned());
            }
        }
        for host in node["extra_hosts"].texts()? {
            arguments.push(format!("--add-host={}", host.replacen('=', ":", 1)));
        }
        for (name, place) in node["additional_contexts"].map()? {
            let place = match place.text()? {
                text if text.starts_with("service:") => return Err(place.invalid("a path, a URL or an image")),
                text if is_remote(text) => text.into(),
                text => join(&self.project.directory, text),
            };
            arguments.push(format!("--build-context={name}={}", place.display()));
        }

        let mut env = Vec::new();
        for grant in node["secrets"].items().iter().map(|item| expand(item, "source")) {
            let secret = &self.project.root["secrets"][grant.required("source")?];
            let id = grant["target"].or(&grant["source"]).text()?;
            match (secret["file"].non_empty()?, self.project.environment.get_key_value(secret["environment"].text()?)) {
                (Some(file), _) => arguments.push(format!("--secret=id={id},src={file}")),
                (None, Some((name, value))) => {
                    arguments.push(format!("--secret=id={id},env={name}"));
                    env.push((name.clone(), value.clone()));
                }
                (None, None) => {
                    return Err(grant.problem("this secret needs a `file`, or an `environment` that is set"));
                }
            }
        }
        arguments.extend(["--".to_owned(), context.to_owned()]);
        Ok(Some(Build { arguments, env, inline_dockerfile }))
    }
}
