//! Changes one field of a job. The fields come from the schema of the Raft log, which has to hold all of a job, so a new
//! field is covered as soon as it can be stored.

use cluster_state::{Command, Envelope, EvalTrigger, Evaluation, FEATURE_LEVEL};
use model::{EvalId, Job, Timestamp};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, Value};
use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use std::collections::HashMap;

/// Some name what the job has, so that references resolve.
const WORDS: [&str; 8] = ["x", "y", "1", "http", "main", "n1", "${node.unique.name}", "/ready"];
/// Generated messages have no optional parts below this depth.
const DEPTH_MAX: usize = 2;

/// The way from a job to one of its fields, through the first element of each list.
#[derive(Clone)]
pub struct Field(Vec<FieldDescriptor>);

pub struct Schema {
    envelope: MessageDescriptor,
    job: MessageDescriptor,
}

impl Field {
    /// For example `groups.services.checks.http.path`.
    pub fn name(&self) -> String {
        self.0.iter().map(FieldDescriptor::name).collect::<Vec<_>>().join(".")
    }

    pub fn is_within(&self, parents: &[&str]) -> bool {
        let name = self.name() + ".";
        parents.iter().any(|parent| name.starts_with(&format!("{parent}.")))
    }
}

impl Schema {
    pub fn load() -> Self {
        let pool = DescriptorPool::decode(wire::DESCRIPTORS).unwrap();
        let message = |name| pool.get_message_by_name(name).unwrap();
        Self { envelope: message("meshctl.v1.Envelope"), job: message("meshctl.v1.Job") }
    }

    /// All fields, also those that hold blocks and lists.
    pub fn fields(&self) -> Vec<Field> {
        let mut fields = Vec::new();
        collect_fields(&self.job, &[], &mut fields);
        fields
    }

    /// The job with another value in the field. `None` if that value cannot be stored, or changes nothing.
    pub fn mutate(&self, job: &Job, field: &Field, rng: &mut ChaCha8Rng) -> Option<Job> {
        let now = Timestamp(1);
        let eval = Evaluation::pending(EvalId::from_random(1), job.id.clone(), 50, EvalTrigger::JobRegister, now);
        let command = Command::RegisterJob { job: Box::new(job.clone()), eval, enforce_index: None };
        let bytes = wire::command::encode(&Envelope { proposed_at: now, feature_level: FEATURE_LEVEL, command });
        let mut envelope = DynamicMessage::decode(self.envelope.clone(), &bytes[..]).unwrap();

        let registration = envelope.get_field_by_name_mut("register_job").unwrap().as_message_mut().unwrap();
        mutate_at(registration.get_field_by_name_mut("job").unwrap().as_message_mut().unwrap(), &field.0, rng);

        let command = wire::command::decode(&envelope.encode_to_vec()).ok()?.command;
        let Command::RegisterJob { job: mutated, .. } = command else { unreachable!("only the job has changed") };
        (!mutated.same_specification(job)).then_some(*mutated)
    }
}

fn collect_fields(message: &MessageDescriptor, parents: &[FieldDescriptor], fields: &mut Vec<Field>) {
    for field in message.fields() {
        let path = [parents, std::slice::from_ref(&field)].concat();
        fields.push(Field(path.clone()));
        if let Kind::Message(inner) = field.kind()
            && !field.is_map()
            && inner.name() != "Span"
        {
            collect_fields(&inner, &path, fields);
        }
    }
}

fn mutate_at(message: &mut DynamicMessage, path: &[FieldDescriptor], rng: &mut ChaCha8Rng) {
    let (field, rest) = path.split_first().unwrap();
    if !message.has_field(field) {
        message.set_field(field, generate_field(field, 0, rng));
        if rest.is_empty() {
            return;
        }
    }
    if rest.is_empty() {
        return change(message, field, rng);
    }
    let inner = match message.get_field_mut(field) {
        Value::List(elements) => &mut elements[0],
        single => single,
    };
    mutate_at(inner.as_message_mut().unwrap(), rest, rng);
}

/// Removes or replaces a value that is there. A list may also lose its first element, or get a renamed copy of it.
fn change(message: &mut DynamicMessage, field: &FieldDescriptor, rng: &mut ChaCha8Rng) {
    match (rng.random_range(0..4), message.get_field_mut(field)) {
        (0, _) => message.clear_field(field),
        (1, Value::List(elements)) => drop(elements.remove(0)),
        (2, Value::List(elements)) => {
            let mut copy = elements[0].clone();
            if let Some(name) = copy.as_message_mut().and_then(|copy| copy.get_field_by_name_mut("name")) {
                *name = Value::String("copy".to_owned());
            }
            elements.push(copy);
        }
        (_, value) => *value = generate_field(field, 0, rng),
    }
}

fn generate_field(field: &FieldDescriptor, depth: usize, rng: &mut ChaCha8Rng) -> Value {
    match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let key = MapKey::String((*WORDS.choose(rng).unwrap()).to_owned());
            Value::Map(HashMap::from([(key, generate(&entry.map_entry_value_field().kind(), depth, rng))]))
        }
        kind if field.is_list() => Value::List(vec![generate(&kind, depth, rng)]),
        kind => generate(&kind, depth, rng),
    }
}

fn generate(kind: &Kind, depth: usize, rng: &mut ChaCha8Rng) -> Value {
    let number: u8 = if rng.random_bool(0.9) { rng.random_range(1..=5) } else { 20 };
    match kind {
        Kind::Bool => Value::Bool(rng.random()),
        Kind::String => Value::String((*WORDS.choose(rng).unwrap()).to_owned()),
        Kind::Bytes => Value::Bytes(vec![127, 0, 0, number].into()),
        Kind::Uint32 | Kind::Fixed32 => Value::U32(number.into()),
        Kind::Uint64 | Kind::Fixed64 => Value::U64(number.into()),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Value::I32(number.into()),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Value::I64(number.into()),
        Kind::Float => Value::F32(number.into()),
        Kind::Double => Value::F64(number.into()),
        Kind::Enum(names) => {
            let named = names.values().filter(|value| !value.name().ends_with("_UNSPECIFIED"));
            Value::EnumNumber(*named.map(|value| value.number()).collect::<Vec<_>>().choose(rng).unwrap())
        }
        Kind::Message(descriptor) => Value::Message(generate_message(descriptor, depth, rng)),
    }
}

fn generate_message(descriptor: &MessageDescriptor, depth: usize, rng: &mut ChaCha8Rng) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    for field in descriptor.fields() {
        // The schema does not say which blocks are required, so most are generated.
        let is_optional = field.is_list() || field.is_map() || field.containing_oneof().is_some();
        let percent = match field.kind() {
            _ if is_optional && depth > DEPTH_MAX => 0,
            _ if is_optional => 30,
            Kind::Message(_) => 90,
            _ => 100,
        };
        if rng.random_range(0..100) < percent {
            message.set_field(&field, generate_field(&field, depth + 1, rng));
        }
    }
    message
}
