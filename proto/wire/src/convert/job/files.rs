//! Conversions of artifacts, templates and volumes.

use crate::convert::{
    ConvertError, ConvertErrorKind, Result, ToModel, ToPb, enum_field, enum_pairs, message, present, span, to_span,
};
use crate::pb;
use model::{
    Artifact, ArtifactMode, ChangeMode, ChangeScript, MountOptions, Propagation, Template, TemplateSource,
    VolumeAccess, VolumeKind, VolumeMount, VolumeRequest,
};
use std::time::Duration;

message! { Artifact = pb::Artifact { source, destination, mode, options, headers, insecure, chown } }

impl ToPb<pb::Template> for Template {
    fn to_pb(&self) -> pb::Template {
        let source = match &self.source {
            TemplateSource::Inline(text) => pb::template::Source::Inline(text.clone()),
            TemplateSource::File(path) => pb::template::Source::File(path.clone()),
        };
        pb::Template {
            source: Some(source),
            destination: self.destination.clone(),
            on_change: Some(self.on_change.to_pb()),
            splay: Some(to_span(self.splay)),
            perms: self.perms,
            uid: self.uid,
            gid: self.gid,
            left_delimiter: self.left_delimiter.clone(),
            right_delimiter: self.right_delimiter.clone(),
            env: self.env,
            once: self.once,
            error_on_missing_key: self.error_on_missing_key,
            wait_min: self.wait.map(|(min, _)| to_span(min)),
            wait_max: self.wait.map(|(_, max)| to_span(max)),
        }
    }
}

impl ToModel<Template> for pb::Template {
    fn to_model(self) -> Result<Template> {
        let source = match present(self.source, "source")? {
            pb::template::Source::Inline(text) => TemplateSource::Inline(text),
            pb::template::Source::File(path) => TemplateSource::File(path),
        };
        Ok(Template {
            source,
            destination: self.destination,
            on_change: present(self.on_change, "on_change")?.to_model()?,
            splay: span(self.splay, "splay")?,
            perms: self.perms,
            uid: self.uid,
            gid: self.gid,
            left_delimiter: self.left_delimiter,
            right_delimiter: self.right_delimiter,
            env: self.env,
            once: self.once,
            error_on_missing_key: self.error_on_missing_key,
            wait: wait(self.wait_min, self.wait_max)?,
        })
    }
}

fn wait(min: Option<pb::Span>, max: Option<pb::Span>) -> Result<Option<(Duration, Duration)>> {
    match (min, max) {
        (None, None) => Ok(None),
        (Some(min), Some(max)) => Ok(Some((span(Some(min), "wait_min")?, span(Some(max), "wait_max")?))),
        _ => Err(ConvertError::new("wait_max", ConvertErrorKind::Missing)),
    }
}

impl ToPb<pb::template::OnChange> for ChangeMode {
    fn to_pb(&self) -> pb::template::OnChange {
        match self {
            ChangeMode::Noop => pb::template::OnChange::Noop(pb::ChangeNoop {}),
            ChangeMode::Restart => pb::template::OnChange::Restart(pb::ChangeRestart {}),
            ChangeMode::Signal(name) => pb::template::OnChange::Signal(name.clone()),
            ChangeMode::Script(script) => pb::template::OnChange::Script(pb::ChangeScript {
                command: script.command.clone(),
                args: script.args.clone(),
                timeout: Some(to_span(script.timeout)),
                fail_on_error: script.fail_on_error,
            }),
        }
    }
}

impl ToModel<ChangeMode> for pb::template::OnChange {
    fn to_model(self) -> Result<ChangeMode> {
        Ok(match self {
            pb::template::OnChange::Noop(_) => ChangeMode::Noop,
            pb::template::OnChange::Restart(_) => ChangeMode::Restart,
            pb::template::OnChange::Signal(name) => ChangeMode::Signal(name),
            pb::template::OnChange::Script(script) => ChangeMode::Script(ChangeScript {
                command: script.command,
                args: script.args,
                timeout: span(script.timeout, "timeout")?,
                fail_on_error: script.fail_on_error,
            }),
        })
    }
}

message! {
    VolumeRequest = pb::VolumeRequest {
        name, kind, source, read_only, per_alloc, access, sticky, mount with omit_default,
    }
}

message! { MountOptions = pb::MountOptions { fs_type, flags } }

message! { VolumeMount = pb::VolumeMount { volume, destination, read_only, propagation } }

impl ToPb<pb::Propagation> for Propagation {
    fn to_pb(&self) -> pb::Propagation {
        match self {
            Propagation::Private => pb::Propagation::Private,
            Propagation::HostToTask => pb::Propagation::HostToTask,
            Propagation::Bidirectional => pb::Propagation::Bidirectional,
        }
    }
}

impl ToModel<Propagation> for pb::Propagation {
    fn to_model(self) -> Result<Propagation> {
        Ok(match self {
            pb::Propagation::Private => Propagation::Private,
            pb::Propagation::HostToTask => Propagation::HostToTask,
            pb::Propagation::Bidirectional => Propagation::Bidirectional,
        })
    }
}

enum_pairs!(ArtifactMode, pb::ArtifactMode, Any, File, Dir);
enum_pairs!(VolumeKind, pb::VolumeKind, Host, Csi);

impl ToPb<pb::VolumeAccess> for VolumeAccess {
    fn to_pb(&self) -> pb::VolumeAccess {
        match self {
            VolumeAccess::Writer => pb::VolumeAccess::Writer,
            VolumeAccess::Reader => pb::VolumeAccess::Reader,
            VolumeAccess::SingleWriter => pb::VolumeAccess::SingleWriter,
            VolumeAccess::MultiWriter => pb::VolumeAccess::MultiWriter,
            VolumeAccess::SharedReader => pb::VolumeAccess::SharedReader,
            VolumeAccess::SharedSingleWriter => pb::VolumeAccess::SharedSingleWriter,
            VolumeAccess::SharedWriter => pb::VolumeAccess::SharedWriter,
        }
    }
}

impl ToModel<VolumeAccess> for pb::VolumeAccess {
    fn to_model(self) -> Result<VolumeAccess> {
        Ok(match self {
            pb::VolumeAccess::Writer => VolumeAccess::Writer,
            pb::VolumeAccess::Reader => VolumeAccess::Reader,
            pb::VolumeAccess::SingleWriter => VolumeAccess::SingleWriter,
            pb::VolumeAccess::MultiWriter => VolumeAccess::MultiWriter,
            pb::VolumeAccess::SharedReader => VolumeAccess::SharedReader,
            pb::VolumeAccess::SharedSingleWriter => VolumeAccess::SharedSingleWriter,
            pb::VolumeAccess::SharedWriter => VolumeAccess::SharedWriter,
        })
    }
}

enum_field!(Propagation, pb::Propagation);
enum_field!(VolumeAccess, pb::VolumeAccess);
