//! Converts artifacts, templates and volumes.

use crate::job::*;
use crate::reader::{Reader, or_default};
use model::{
    ArtifactMode, ChangeMode, CsiRole, CsiService, Propagation, TaskDriver, TemplateSource, VolumeAccess, VolumeKind,
};
use std::collections::BTreeMap;
use std::time::Duration;

impl Reader {
    pub(super) fn artifacts(&mut self, artifacts: Option<Vec<Artifact>>, path: &str) -> Vec<model::Artifact> {
        let convert = |(at, artifact)| self.artifact(artifact, &format!("{path}[{at}]"));
        artifacts.unwrap_or_default().into_iter().enumerate().map(convert).collect()
    }

    fn artifact(&mut self, artifact: Artifact, path: &str) -> model::Artifact {
        let source = self.text(artifact.getter_source, &format!("{path}.GetterSource"));
        let mode = format!("{path}.GetterMode");
        let mode = self.choice(artifact.getter_mode.as_deref(), &ArtifactMode::ALL, ArtifactMode::as_str, &mode);
        let mode = mode.unwrap_or(ArtifactMode::Any);
        let converted = model::Artifact {
            destination: job_validation::without_parent_steps(&or_default(
                artifact.relative_dest,
                &mode.default_destination(&source),
            )),
            source,
            mode,
            options: artifact.getter_options.unwrap_or_default(),
            headers: artifact.getter_headers.unwrap_or_default(),
            insecure: artifact.getter_insecure.unwrap_or(false),
            chown: artifact.chown.unwrap_or(false),
        };
        self.rule(&format!("{path}.RelativeDest"), job_validation::task_or_alloc_path(&converted.destination));
        if let Some(error) = artifact_source::check(&converted).err().filter(|_| !converted.source.is_empty()) {
            self.invalid(&format!("{path}.GetterSource"), error.to_string());
        }
        converted
    }

    pub(super) fn templates(&mut self, templates: Option<Vec<Template>>, path: &str) -> Vec<model::Template> {
        let convert = |(at, template)| self.template(template, &format!("{path}[{at}]"));
        templates.unwrap_or_default().into_iter().enumerate().filter_map(convert).collect()
    }

    fn template(&mut self, template: Template, path: &str) -> Option<model::Template> {
        let at = |field: &str| format!("{path}.{field}");
        let on_change = self.change_mode(&template, path);
        let source = self.template_source(template.source_path, template.embedded_tmpl, path);
        let destination = job_validation::without_parent_steps(&self.text(template.dest_path, &at("DestPath")));
        self.rule(
            &at("DestPath"),
            job_validation::task_or_alloc_path(if destination.is_empty() { "-" } else { &destination }),
        );
        let perms = job_validation::perms(&or_default(template.perms, job_validation::DEFAULT_PERMS));
        self.rule(&at("Perms"), perms.clone().map(drop));
        Some(model::Template {
            source: source?,
            destination,
            on_change,
            splay: self.duration(template.splay, job_validation::DEFAULT_SPLAY, &at("Splay")),
            perms: perms.ok()?,
            uid: self.owner(template.uid, &at("Uid")),
            gid: self.owner(template.gid, &at("Gid")),
            left_delimiter: or_default(template.left_delim, "{{"),
            right_delimiter: or_default(template.right_delim, "}}"),
            env: template.envvars.unwrap_or(false),
            once: template.once.unwrap_or(false),
            error_on_missing_key: template.err_missing_key.unwrap_or(false),
            wait: template.wait.and_then(|wait| self.wait(wait, path)),
        })
    }

    fn template_source(&mut self, file: Option<String>, inline: Option<String>, path: &str) -> Option<TemplateSource> {
        let non_empty = |text: Option<String>| text.filter(|text| !text.is_empty());
        match (non_empty(file), non_empty(inline)) {
            (Some(file), None) => {
                let file = job_validation::without_parent_steps(&file);
                self.rule(&format!("{path}.SourcePath"), job_validation::task_or_alloc_path(&file));
                Some(TemplateSource::File(file))
            }
            (None, Some(text)) => Some(TemplateSource::Inline(text)),
            (Some(_), Some(_)) => {
                self.invalid(&format!("{path}.SourcePath"), "cannot be combined with the template's text; remove one");
                None
            }
            (None, None) => {
                self.missing(format!("{path}.EmbeddedTmpl"));
                None
            }
        }
    }

    fn change_mode(&mut self, template: &Template, path: &str) -> ChangeMode {
        let modes = ["restart", "noop", "signal", "script"];
        match self.word(template.change_mode.as_deref(), &modes, &format!("{path}.ChangeMode")) {
            Some("noop") => ChangeMode::Noop,
            Some("signal") => {
                let signal = self.signal(template.change_signal.as_deref(), &format!("{path}.ChangeSignal"));
                ChangeMode::Signal(signal.unwrap_or_else(|| "SIGHUP".to_owned()))
            }
            Some("script") => self.change_script(template.change_script.clone().unwrap_or_default(), path),
            _ => ChangeMode::Restart,
        }
    }

    fn change_script(&mut self, script: ChangeScript, path: &str) -> ChangeMode {
        ChangeMode::Script(model::ChangeScript {
            command: self.text(script.command, &format!("{path}.ChangeScript.Command")),
            args: script.args.unwrap_or_default(),
            timeout: self.duration(
                script.timeout,
                job_validation::DEFAULT_CHANGE_SCRIPT_TIMEOUT,
                &format!("{path}.ChangeScript.Timeout"),
            ),
            fail_on_error: script.fail_on_error.unwrap_or(false),
        })
    }

    /// A user or group id; -1 keeps the file's owner.
    fn owner(&mut self, id: Option<i64>, path: &str) -> Option<u32> {
        let id = id.filter(|id| *id != -1)?;
        Some(self.number(Some(id), 0, 0, i64::from(u32::MAX), path))
    }

    fn wait(&mut self, wait: WaitConfig, path: &str) -> Option<(Duration, Duration)> {
        let path = format!("{path}.Wait");
        let min = self.duration(wait.min, Duration::ZERO, &format!("{path}.Min"));
        let max = self.duration(wait.max, min.saturating_mul(4), &format!("{path}.Max"));
        if max < min {
            self.invalid(&path, "max must not be less than min");
        }
        (!max.is_zero()).then_some((min, max))
    }

    pub(super) fn volumes(
        &mut self,
        volumes: Option<BTreeMap<String, VolumeRequest>>,
        path: &str,
    ) -> Vec<model::VolumeRequest> {
        let convert = |(name, volume)| self.volume(name, volume, path);
        volumes.unwrap_or_default().into_iter().map(convert).collect()
    }

    fn volume(&mut self, name: String, volume: VolumeRequest, path: &str) -> model::VolumeRequest {
        let path = format!("{path}[{name:?}]");
        let kind = self.choice(volume.kind.as_deref(), &VolumeKind::ALL, VolumeKind::as_str, &format!("{path}.Type"));
        let kind = kind.unwrap_or(VolumeKind::Host);
        if !matches!(volume.attachment_mode.as_deref(), None | Some("" | "file-system")) {
            self.unsupported(format!("{path}.AttachmentMode other than \"file-system\""));
        }
        let access = self.choice(
            volume.access_mode.as_deref(),
            kind.access(),
            VolumeAccess::as_str,
            &format!("{path}.AccessMode"),
        );
        let converted = model::VolumeRequest {
            name,
            kind,
            source: self.text(volume.source, &format!("{path}.Source")),
            read_only: volume.read_only.unwrap_or(false),
            per_alloc: volume.per_alloc.unwrap_or(false),
            access: access.unwrap_or_default(),
            mount: volume.mount_options.unwrap_or_default().into(),
            sticky: volume.sticky.unwrap_or(false),
        };
        self.rule(&path, job_validation::volume(&converted));
        converted
    }

    pub(super) fn csi_service(&mut self, config: CsiPluginConfig, driver: &TaskDriver, path: &str) -> CsiService {
        let path = format!("{path}.CSIPluginConfig");
        let timeout = config.health_timeout.filter(|nanos| *nanos != 0);
        let role = self.choice(config.kind.as_deref(), &CsiRole::ALL, CsiRole::as_str, &format!("{path}.Type"));
        let service = CsiService {
            plugin: self.text(config.id, &format!("{path}.ID")),
            role: role.unwrap_or(CsiRole::Node),
            mount_dir: or_default(config.mount_dir, job_validation::DEFAULT_CSI_MOUNT_DIR),
            stage_publish_base_dir: or_default(config.stage_publish_base_dir, job_validation::DEFAULT_CSI_BASE_DIR),
            health_timeout: self.duration(
                timeout,
                job_validation::DEFAULT_CSI_HEALTH_TIMEOUT,
                &format!("{path}.HealthTimeout"),
            ),
        };
        if !service.plugin.is_empty() {
            self.rule(&path, job_validation::csi_service(&service, driver));
        }
        service
    }

    pub(super) fn volume_mounts(&mut self, mounts: Option<Vec<VolumeMount>>, path: &str) -> Vec<model::VolumeMount> {
        let convert = |(at, mount)| self.volume_mount(mount, &format!("{path}[{at}]"));
        mounts.unwrap_or_default().into_iter().enumerate().map(convert).collect()
    }

    fn volume_mount(&mut self, mount: VolumeMount, path: &str) -> model::VolumeMount {
        let mode = format!("{path}.PropagationMode");
        let propagation = self.choice(mount.propagation_mode.as_deref(), &Propagation::ALL, Propagation::as_str, &mode);
        let destination = self.text(mount.destination, &format!("{path}.Destination"));
        let destination = job_validation::mount_point(&destination).unwrap_or_else(|reason| {
            self.invalid(&format!("{path}.Destination"), reason);
            destination
        });
        model::VolumeMount {
            volume: self.text(mount.volume, &format!("{path}.Volume")),
            destination,
            read_only: mount.read_only.unwrap_or(false),
            propagation: propagation.unwrap_or_default(),
        }
    }
}
