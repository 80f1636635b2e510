//! W3C Trace Context (<https://www.w3.org/TR/trace-context/>): reads `traceparent` and `tracestate`, decides about
//! sampling, and writes the headers that make the ingress's span the parent of the instance's.

use crate::options::Tracing;
use crate::random::Random;
use http_codec::Headers;
use std::fmt;
use std::num::NonZero;

const TRACEPARENT: &str = "traceparent";
const TRACESTATE: &str = "tracestate";
/// The length of `traceparent` in version 00.
const TRACEPARENT_BYTES: usize = 55;
const TRACESTATE_MEMBERS_MAX: usize = 32;
const SAMPLED: u8 = 0x01;
/// Says that the trace id's last 56 bits are random. It stays with the id (Level 2, section 3.2.2.5.2).
const RANDOM: u8 = 0x02;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceId(pub [u8; 16]);

/// A valid `traceparent`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceParent {
    pub trace_id: TraceId,
    span_id: NonZero<u64>,
    flags: u8,
}

/// The place of a request in its trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpanContext {
    own: TraceParent,
    /// The client's span; `None` if the trace begins here.
    parent_id: Option<NonZero<u64>>,
}

impl TraceParent {
    /// `None` unless there is exactly one header, and it is valid (section 3.2).
    pub fn read(headers: &Headers) -> Option<Self> {
        let mut values = headers.get_all(TRACEPARENT);
        let (Some(value), None) = (values.next(), values.next()) else { return None };
        let (known, rest) = value.split_at_checked(TRACEPARENT_BYTES)?;
        let mut fields = known.split(|byte| *byte == b'-');
        let [version] = unhex(fields.next()?)?;
        let trace_id = unhex(fields.next()?).filter(|id| *id != [0; 16])?;
        let span_id = NonZero::new(u64::from_be_bytes(unhex(fields.next()?)?))?;
        let [flags] = unhex(fields.next()?)?;
        // Later versions may append fields.
        let is_valid = version != 0xff && (rest.is_empty() || (version > 0 && rest.starts_with(b"-")));
        is_valid.then_some(Self { trace_id: TraceId(trace_id), span_id, flags })
    }

    fn encode(&self) -> [u8; TRACEPARENT_BYTES] {
        let mut text = [b'-'; TRACEPARENT_BYTES];
        let span_id = self.span_id.get().to_be_bytes();
        let fields: [&[u8]; 4] = [&[0], &self.trace_id.0, &span_id, &[self.flags]];
        let mut start = 0;
        for field in fields {
            let end = start + 2 * field.len();
            // This fails only for a range that is not twice as long as the field.
            let _ = hex::encode_to_slice(field, &mut text[start..end]);
            start = end + 1;
        }
        text
    }
}

impl SpanContext {
    /// Continues the client's trace, or starts one.
    pub fn begin(headers: &Headers, settings: &Tracing, random: &Random) -> Self {
        let span_id = NonZero::new(random.next()).unwrap_or(NonZero::<u64>::MAX);
        let by_ratio = |id: TraceId| if id.is_sampled_at(settings.sample_ratio) { SAMPLED } else { 0 };
        let Some(parent) = TraceParent::read(headers) else {
            let trace_id =
                TraceId(((u128::from(random.next()) << 64) | u128::from(random.next())).max(1).to_be_bytes());
            return Self { own: TraceParent { trace_id, span_id, flags: by_ratio(trace_id) }, parent_id: None };
        };
        let sampled = if settings.parent_based { parent.flags & SAMPLED } else { by_ratio(parent.trace_id) };
        let own = TraceParent { span_id, flags: (parent.flags & RANDOM) | sampled, ..parent };
        Self { own, parent_id: Some(parent.span_id) }
    }

    /// For an ingress that exports no spans: the instance's parent remains the client's span, so the trace has no gap.
    pub fn without_span(self) -> Self {
        Self { own: TraceParent { span_id: self.parent_id.unwrap_or(self.own.span_id), ..self.own }, ..self }
    }

    /// Replaces `traceparent`, and removes a `tracestate` that is invalid or belongs to no trace (section 4).
    pub fn inject(&self, headers: &mut Headers) {
        if !self.continues_state(headers) {
            headers.remove(TRACESTATE);
        }
        headers.set(TRACEPARENT, self.own.encode());
    }

    pub fn trace_id(&self) -> TraceId {
        self.own.trace_id
    }

    pub fn span_id(&self) -> [u8; 8] {
        self.own.span_id.get().to_be_bytes()
    }

    pub fn parent_id(&self) -> Option<[u8; 8]> {
        self.parent_id.map(|id| id.get().to_be_bytes())
    }

    pub fn is_sampled(&self) -> bool {
        self.own.flags & SAMPLED != 0
    }

    /// The request's `tracestate` as one list; empty if it is not passed on.
    pub fn state(&self, headers: &Headers) -> String {
        if !self.continues_state(headers) {
            return String::new();
        }
        members(headers).map(String::from_utf8_lossy).collect::<Vec<_>>().join(",")
    }

    fn continues_state(&self, headers: &Headers) -> bool {
        let is_valid = |(index, member)| index < TRACESTATE_MEMBERS_MAX && is_member(member);
        self.parent_id.is_some() && members(headers).enumerate().all(is_valid)
    }
}

impl TraceId {
    /// Decides by the last 56 bits, as OpenTelemetry's consistent sampling does, so that all nodes agree about a trace.
    fn is_sampled_at(self, ratio: f64) -> bool {
        const RANGE: u64 = 1 << 56;
        let randomness = u128::from_be_bytes(self.0) as u64 % RANGE;
        randomness >= RANGE.saturating_sub((ratio * RANGE as f64) as u64)
    }
}

impl fmt::Display for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

fn members(headers: &Headers) -> impl Iterator<Item = &[u8]> {
    headers.list(TRACESTATE).filter(|member| !member.is_empty())
}

/// Checks `key=value` by the grammar of Level 2, section 3.3.2, which accepts all keys of Level 1.
fn is_member(member: &[u8]) -> bool {
    let mut parts = member.split(|byte| *byte == b'=');
    let (Some(key @ [b'a'..=b'z' | b'0'..=b'9', ..]), Some(value), None) = (parts.next(), parts.next(), parts.next())
    else {
        return false;
    };
    let is_key = key.iter().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-' | b'*' | b'/' | b'@'));
    is_key
        && key.len() <= 256
        && (1..=256).contains(&value.len())
        && value.iter().all(|byte| matches!(byte, b' '..=b'~'))
}

/// Only lower case is valid.
fn unhex<const N: usize>(text: &[u8]) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    hex::decode_to_slice(text, &mut bytes).ok()?;
    (!text.iter().any(u8::is_ascii_uppercase)).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const TRACE: &str = "5d1f0c7a9be2483d8c16f0a47e3b92c5";
    const SPAN: &str = "71c4e09a3f6b28d5";

    fn parent(flags: &str) -> String {
        format!("00-{TRACE}-{SPAN}-{flags}")
    }

    /// The headers that the instance gets.
    fn forwarded(settings: &Tracing, headers: &[(&str, &str)]) -> (SpanContext, Headers) {
        let mut headers: Headers = headers.iter().copied().collect();
        let context = SpanContext::begin(&headers, settings, &Random::new());
        context.inject(&mut headers);
        (context, headers)
    }

    #[test]
    fn only_well_formed_parents_are_accepted() {
        for (value, is_valid) in [
            (parent("01"), true),
            (parent("f9"), true),
            (format!("07-{TRACE}-{SPAN}-01"), true),
            (format!("07-{TRACE}-{SPAN}-01-more"), true),
            (format!("07-{TRACE}-{SPAN}-01more"), false),
            (format!("ff-{TRACE}-{SPAN}-01"), false),
            (parent("01-more"), false),
            (parent("1"), false),
            (parent("0g"), false),
            (parent("01").to_uppercase(), false),
            (format!("00-{}-{SPAN}-01", "0".repeat(32)), false),
            (format!("00-{TRACE}-{}-01", "0".repeat(16)), false),
            (format!("00-{TRACE}a-{}-01", &SPAN[1..]), false),
            (String::new(), false),
        ] {
            let found = TraceParent::read(&Headers::from_iter([("TraceParent", &value)]));
            assert_eq!(
                found.map(|parent| parent.trace_id.to_string()).as_deref(),
                is_valid.then_some(TRACE),
                "{value}"
            );
        }
        assert_eq!(
            TraceParent::read(&[(TRACEPARENT, parent("01")), (TRACEPARENT, parent("01"))].into_iter().collect()),
            None
        );
    }

    #[test]
    fn a_continued_trace_keeps_its_id_and_known_flags_and_gets_a_new_span() {
        let (context, headers) = forwarded(&Tracing::default(), &[(TRACEPARENT, &parent("ff"))]);
        let expected = format!("00-{TRACE}-{:016x}-03", u64::from_be_bytes(context.span_id()));
        assert_eq!(headers.get(TRACEPARENT), Some(expected.as_bytes()));
        assert_eq!(context.parent_id(), unhex(SPAN.as_bytes()));
        assert_ne!(Some(context.span_id()), context.parent_id());
        assert_eq!(context.without_span().own.encode(), parent("03").as_bytes());
    }

    #[test]
    fn the_state_is_passed_on_only_if_it_and_its_parent_are_valid() {
        let many = |count| (0..count).map(|index| format!("k{index}=v")).collect::<Vec<_>>().join(",");
        let state = |parent: &str, lines: &[&str]| {
            let headers: Vec<_> = lines.iter().map(|line| (TRACESTATE, *line)).chain([(TRACEPARENT, parent)]).collect();
            let (context, headers) = forwarded(&Tracing::default(), &headers);
            assert_eq!(headers.contains(TRACESTATE), !context.state(&headers).is_empty());
            context.state(&headers)
        };
        assert_eq!(state(&parent("01"), &["a=1, ,1t@sys=x y", "b=2"]), "a=1,1t@sys=x y,b=2");
        assert_eq!(state(&parent("01"), &[&many(32)]), many(32));
        for invalid in ["A=1", "a", "a=", "a=1=2", "=1", "a=é", &many(33), &format!("a={}", "x".repeat(257))] {
            assert_eq!(state(&parent("01"), &[invalid]), "", "{invalid}");
        }
        assert_eq!(state("junk", &["a=1"]), "");
    }

    #[test]
    fn the_parent_decides_about_sampling_unless_that_is_turned_off() {
        for (parent_based, sample_ratio, flags, expected) in
            [(true, 0.0, "01", true), (true, 1.0, "00", false), (false, 0.0, "01", false), (false, 1.0, "00", true)]
        {
            let settings = Tracing { parent_based, sample_ratio, ..Tracing::default() };
            assert_eq!(forwarded(&settings, &[(TRACEPARENT, &parent(flags))]).0.is_sampled(), expected);
        }
    }

    #[test]
    fn the_ratio_is_the_share_of_ids_that_are_sampled() {
        let ids = || (0..=255_u128).map(|step| TraceId(((step << 48) | 1).to_be_bytes()));
        let sampled = [0.0, 0.25, 1.0].map(|ratio| ids().filter(|id| id.is_sampled_at(ratio)).count());
        assert_eq!(sampled, [0, 64, 256]);
    }

    proptest! {
        #[test]
        fn whatever_arrives_the_instance_gets_one_valid_parent(value in "[0-9a-f-]{0,70}|00-[0-1]{32}-[0-1]{16}-..") {
            let (context, headers) = forwarded(&Tracing::default(), &[(TRACEPARENT, &value)]);
            prop_assert_eq!(TraceParent::read(&headers), Some(context.own));
        }
    }
}
