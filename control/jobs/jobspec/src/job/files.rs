//! Artifacts, templates and volumes.

use super::Reader;
use crate::section::{BlockSchema, Section};
use hcl_edit::expr::Expression;
use hcl_edit::structure::Block;
use model::{
    Artifact, ArtifactMode, ChangeMode, ChangeScript, MountOptions, Propagation, Template, TemplateSource,
    VolumeAccess, VolumeKind, VolumeMount, VolumeRequest,
};
use std::time::Duration;
use template::Delimiters;

pub(crate) const ARTIFACT: BlockSchema = BlockSchema {
    name: "artifact",
    keys: &["source", "destination", "mode", "options", "headers", "insecure", "chown"],
    blocks: &["options", "headers"],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const TEMPLATE: BlockSchema = BlockSchema {
    name: "template",
    keys: &[
        "source",
        "data",
        "destination",
        "change_mode",
        "change_signal",
        "splay",
        "perms",
        "uid",
        "gid",
        "left_delimiter",
        "right_delimiter",
        "env",
        "once",
        "error_on_missing_key",
    ],
    blocks: &["wait", "change_script"],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const WAIT: BlockSchema =
    BlockSchema { name: "wait", keys: &["min", "max"], blocks: &[], unsupported: &[], default_only: &[] };
pub(crate) const CHANGE_SCRIPT: BlockSchema = BlockSchema {
    name: "change_script",
    keys: &["command", "args", "timeout", "fail_on_error"],
    blocks: &[],
    unsupported: &["run_on_first_render"],
    default_only: &[],
};
pub(crate) const VOLUME: BlockSchema = BlockSchema {
    name: "volume",
    keys: &["type", "source", "read_only", "per_alloc", "access_mode", "sticky"],
    blocks: &["mount_options"],
    unsupported: &[],
    default_only: &[("attachment_mode", "file-system")],
};
pub(crate) const MOUNT_OPTIONS: BlockSchema = BlockSchema {
    name: "mount_options",
    keys: &["fs_type", "mount_flags"],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};
pub(crate) const VOLUME_MOUNT: BlockSchema = BlockSchema {
    name: "volume_mount",
    keys: &["volume", "destination", "read_only", "propagation_mode"],
    blocks: &[],
    unsupported: &["selinux_label"],
    default_only: &[],
};

impl Reader<'_, '_, '_> {
    pub(super) fn artifacts(&mut self, section: &Section<'_>) -> Vec<Artifact> {
        section.all("artifact").map(|block| self.artifact(block)).collect()
    }

    fn artifact(&mut self, block: &Block) -> Artifact {
        let section = self.section(&block.body, &ARTIFACT);
        let known = ArtifactMode::ALL.map(|mode| (mode, mode.as_str()));
        let source = self.required_text(block, &section, "source");
        let mode = self.choice(section.get("mode"), ArtifactMode::Any, &known);
        let artifact = Artifact {
            destination: self.path(section.get("destination"), &mode.default_destination(&source)),
            source,
            mode,
            options: self.strings_by_name(&section, "options"),
            headers: self.strings_by_name(&section, "headers"),
            insecure: self.flag(section.get("insecure"), false),
            chown: self.flag(section.get("chown"), false),
        };
        if let Some(at) = section.get("source").filter(|_| !artifact.source.is_empty())
            && let Err(error) = artifact_source::check(&artifact)
        {
            self.source.problem(at, error);
        }
        artifact
    }

    pub(super) fn templates(&mut self, section: &Section<'_>, has_vault: bool) -> Vec<Template> {
        section.all("template").map(|block| self.template(block, has_vault)).collect()
    }

    fn template(&mut self, block: &Block, has_vault: bool) -> Template {
        let section = self.section(&block.body, &TEMPLATE);
        self.required_text(block, &section, "destination");
        let text = |text: Option<String>, default: &str| text.unwrap_or_else(|| default.to_owned());
        let template = Template {
            source: self.template_source(block, &section),
            destination: self.path(section.get("destination"), "local/"),
            on_change: self.change_mode(&section),
            splay: self.duration(section.get("splay"), job_validation::DEFAULT_SPLAY),
            perms: self.perms(section.get("perms")),
            uid: self.owner(section.get("uid")),
            gid: self.owner(section.get("gid")),
            left_delimiter: text(self.nonempty(section.get("left_delimiter")), "{{"),
            right_delimiter: text(self.nonempty(section.get("right_delimiter")), "}}"),
            env: self.flag(section.get("env"), false),
            once: self.flag(section.get("once"), false),
            error_on_missing_key: self.flag(section.get("error_on_missing_key"), false),
            wait: self.wait(&section),
        };
        if let (Some(at), TemplateSource::Inline(data)) = (section.get("data"), &template.source) {
            let delimiters = Delimiters { left: &template.left_delimiter, right: &template.right_delimiter };
            let read = ::template::Template::parse(data, delimiters);
            if !has_vault && read.as_ref().is_ok_and(|template| template.uses_vault()) {
                let hint = "add a `vault` block to the task, its group or its job";
                self.source.problem_with_hint(
                    at,
                    "the template reads from Vault, but the task has no Vault access",
                    hint,
                );
            }
            self.check_rule(at, "the template's", read.map(drop));
        }
        template
    }

    /// Reads a user or group id; -1 keeps the file's owner.
    fn owner(&mut self, at: Option<&Expression>) -> Option<u32> {
        let is_set = self.value(at?)?.number() != Some(-1.0);
        is_set.then(|| self.number(at, 0, u64::from(u32::MAX), 0))
    }

    fn template_source(&mut self, block: &Block, section: &Section<'_>) -> TemplateSource {
        let file = section.get("source").filter(|at| self.nonempty(Some(at)).is_some());
        let data = section.get("data").filter(|at| file.is_none() || self.nonempty(Some(at)).is_some());
        match (file, data) {
            (Some(_), None) => TemplateSource::File(self.path(section.get("source"), "")),
            (None, Some(at)) => TemplateSource::Inline(self.text(Some(at)).unwrap_or_default()),
            (Some(at), Some(_)) => {
                self.source.problem(at, "`source` and `data` are mutually exclusive");
                TemplateSource::Inline(String::new())
            }
            (None, None) => {
                self.source.problem(&block.ident, "`template` needs `data`, or `source` for a file of the task");
                TemplateSource::Inline(String::new())
            }
        }
    }

    fn change_mode(&mut self, section: &Section<'_>) -> ChangeMode {
        let at = section.get("change_mode");
        let known = [("restart", "restart"), ("noop", "noop"), ("signal", "signal"), ("script", "script")];
        match self.choice(at, "restart", &known) {
            "noop" => ChangeMode::Noop,
            "signal" => ChangeMode::Signal(self.signal(section.get("change_signal")).unwrap_or("SIGHUP".to_owned())),
            "script" => self.change_script(at, section),
            _ => ChangeMode::Restart,
        }
    }

    fn change_script(&mut self, mode: Option<&Expression>, section: &Section<'_>) -> ChangeMode {
        let Some(block) = section.one("change_script", self.source) else {
            if let Some(mode) = mode {
                self.source.problem(mode, "change_mode \"script\" needs a `change_script` block");
            }
            return ChangeMode::Restart;
        };
        let section = self.section(&block.body, &CHANGE_SCRIPT);
        ChangeMode::Script(ChangeScript {
            command: self.required_text(block, &section, "command"),
            args: self.texts(section.get("args")),
            timeout: self.duration(section.get("timeout"), job_validation::DEFAULT_CHANGE_SCRIPT_TIMEOUT),
            fail_on_error: self.flag(section.get("fail_on_error"), false),
        })
    }

    fn wait(&mut self, section: &Section<'_>) -> Option<(Duration, Duration)> {
        let block = section.one("wait", self.source)?;
        let section = self.section(&block.body, &WAIT);
        let min = self.duration(section.get("min"), Duration::ZERO);
        let max = self.duration(section.get("max"), min.saturating_mul(4));
        if max < min {
            self.source.problem(&block.ident, "`max` must not be less than `min`");
        }
        (!max.is_zero()).then_some((min, max))
    }

    fn perms(&mut self, at: Option<&Expression>) -> u32 {
        let text = self.shared_text(at).unwrap_or_else(|| job_validation::DEFAULT_PERMS.to_owned());
        job_validation::perms(&text).unwrap_or_else(|reason| {
            if let Some(at) = at {
                self.source.problem(at, reason);
            }
            0
        })
    }

    /// Reads a text that is required and must not be empty.
    pub(super) fn required_text(&mut self, block: &Block, section: &Section<'_>, key: &str) -> String {
        let text = self.text(section.get(key)).unwrap_or_default();
        match section.get(key) {
            None => self.source.problem(&block.ident, format!("`{}` needs `{key}`", block.ident.as_str())),
            Some(at) if text.is_empty() => self.source.problem(at, format!("`{key}` must not be empty")),
            Some(_) => {}
        }
        text
    }

    /// Reads a path inside the task's or the group's directory.
    fn path(&mut self, at: Option<&Expression>, default: &str) -> String {
        let Some(path) = self.nonempty(at) else { return default.to_owned() };
        let path = job_validation::without_parent_steps(&path);
        if let (Some(at), Err(reason)) = (at, job_validation::task_or_alloc_path(&path)) {
            self.source.problem(at, reason);
        }
        path
    }

    pub(super) fn volumes(&mut self, section: &Section<'_>) -> Vec<VolumeRequest> {
        self.check_unique_labels(section.all("volume"), "volume");
        section.all("volume").map(|block| self.volume(block)).collect()
    }

    fn volume(&mut self, block: &Block) -> VolumeRequest {
        let section = self.section(&block.body, &VOLUME);
        let kinds = VolumeKind::ALL.map(|kind| (kind, kind.as_str()));
        let kind = self.choice(section.get("type"), VolumeKind::Host, &kinds);
        let access: Vec<_> = kind.access().iter().map(|access| (*access, access.as_str())).collect();
        let volume = VolumeRequest {
            name: self.label(block),
            kind,
            source: self.required_text(block, &section, "source"),
            read_only: self.flag(section.get("read_only"), false),
            per_alloc: self.flag(section.get("per_alloc"), false),
            access: self.choice(section.get("access_mode"), VolumeAccess::default(), &access),
            mount: self.mount_options(&section),
            sticky: self.flag(section.get("sticky"), false),
        };
        self.check_rule(&block.ident, "the volume:", job_validation::volume(&volume));
        volume
    }

    pub(super) fn mount_options(&mut self, section: &Section<'_>) -> MountOptions {
        let Some(block) = section.one("mount_options", self.source) else { return MountOptions::default() };
        let section = self.section(&block.body, &MOUNT_OPTIONS);
        MountOptions {
            fs_type: self.text(section.get("fs_type")).unwrap_or_default(),
            flags: self.texts(section.get("mount_flags")),
        }
    }

    pub(super) fn volume_mounts(&mut self, section: &Section<'_>) -> Vec<VolumeMount> {
        section.all("volume_mount").map(|block| self.volume_mount(block)).collect()
    }

    fn volume_mount(&mut self, block: &Block) -> VolumeMount {
        let section = self.section(&block.body, &VOLUME_MOUNT);
        let destination = self.required_text(block, &section, "destination");
        let destination = match job_validation::mount_point(&destination) {
            Ok(mount_point) => mount_point,
            Err(reason) => {
                if let Some(at) = section.get("destination") {
                    self.source.problem(at, &reason);
                }
                destination
            }
        };
        let volume = self.required_text(block, &section, "volume");
        let modes = Propagation::ALL.map(|mode| (mode, mode.as_str()));
        VolumeMount {
            volume: self.shared.resolve(&volume),
            destination,
            read_only: self.flag(section.get("read_only"), false),
            propagation: self.choice(section.get("propagation_mode"), Propagation::default(), &modes),
        }
    }
}
