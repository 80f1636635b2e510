//! The headers of a message, in their order and spelling.
//!
//! All of them lie in one buffer as lines of HTTP/1, so encoding copies runs of lines. A change appends to the buffer.

use crate::name::{self, Name, NameSet, OTHER};
use crate::syntax::{is_control, is_field_value, is_token};
use std::collections::BTreeSet;
use std::fmt;

/// Capacity in bytes beyond which [`Headers::clear`] frees the memory.
const RETAINED_BYTES_MAX: usize = 16 << 10;
const HOP_BY_HOP: NameSet =
    NameSet::of(&[name::CONNECTION, name::KEEP_ALIVE, name::PROXY_CONNECTION, name::TRANSFER_ENCODING, name::UPGRADE]);

#[derive(Clone, Default)]
pub struct Headers {
    pub(crate) bytes: Vec<u8>,
    pub(crate) fields: Vec<Field>,
    /// The well-known names that occur.
    present: NameSet,
}

/// The position of a line in the buffer. `end` is behind its CRLF.
#[derive(Clone, Copy)]
pub(crate) struct Field {
    pub start: u32,
    pub colon: u32,
    pub end: u32,
    pub id: u8,
}

impl Field {
    fn name(self, bytes: &[u8]) -> &[u8] {
        &bytes[self.start as usize..self.colon as usize]
    }

    fn value(self, bytes: &[u8]) -> &[u8] {
        bytes[self.colon as usize + 1..self.end as usize - 2].trim_ascii()
    }

    fn is(self, name: Name<'_>, bytes: &[u8]) -> bool {
        self.id == name.id && (name.id != OTHER || self.name(bytes).eq_ignore_ascii_case(name.text))
    }
}

impl Headers {
    pub fn len(&self) -> usize {
        self.fields.len()
    }

    pub fn is_empty(&self) -> bool {
        self.fields.is_empty()
    }

    /// Names and values.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.iter_except(NameSet::default())
    }

    pub fn iter_except(&self, names: NameSet) -> impl Iterator<Item = (&[u8], &[u8])> {
        let fields = self.fields.iter().filter(move |field| !names.has(field.id));
        fields.map(|field| (field.name(&self.bytes), field.value(&self.bytes)))
    }

    #[inline]
    pub fn contains<'n>(&self, name: impl Into<Name<'n>>) -> bool {
        let name = name.into();
        if name.id == OTHER { self.get(name).is_some() } else { self.present.has(name.id) }
    }

    #[inline]
    pub fn contains_any(&self, names: NameSet) -> bool {
        self.present.0 & names.0 != 0
    }

    /// The value of the first line with this name.
    #[inline]
    pub fn get<'n>(&self, name: impl Into<Name<'n>>) -> Option<&[u8]> {
        self.get_all(name).next()
    }

    /// The values of all lines with this name.
    #[inline]
    pub fn get_all<'n>(&self, name: impl Into<Name<'n>>) -> impl DoubleEndedIterator<Item = &[u8]> + Clone {
        let name = name.into();
        let fields = if self.present.has(name.id) { &self.fields[..] } else { &[] };
        fields.iter().filter(move |field| field.is(name, &self.bytes)).map(|field| field.value(&self.bytes))
    }

    /// The entries of a comma-separated list, which may have several lines (RFC 9110 section 5.3).
    #[inline]
    pub fn list<'n>(&self, name: impl Into<Name<'n>>) -> impl DoubleEndedIterator<Item = &[u8]> + Clone {
        self.get_all(name).flat_map(|line| line.split(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
    }

    /// Whether a list has this entry, in any case.
    #[inline]
    pub fn has_entry(&self, name: Name<'_>, entry: &str) -> bool {
        self.present.has(name.id) && self.list(name).any(|found| found.eq_ignore_ascii_case(entry.as_bytes()))
    }

    /// Adds a line. So that no caller can forge another one, control characters become spaces, and in the name,
    /// whatever is not allowed becomes a hyphen.
    #[inline]
    pub fn append<'n>(&mut self, name: impl Into<Name<'n>>, value: impl AsRef<[u8]>) {
        self.append_with(name.into(), |line| line.extend_from_slice(value.as_ref()));
    }

    /// Like [`Self::append`], with a value that `write` adds to the end of a buffer.
    #[inline]
    pub fn append_with(&mut self, name: Name<'_>, write: impl FnOnce(&mut Vec<u8>)) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(name.text);
        if name.id == OTHER && !is_token(name.text) {
            self.bytes[start..].iter_mut().filter(|byte| !is_token(&[**byte])).for_each(|byte| *byte = b'-');
        }
        let colon = self.bytes.len();
        self.bytes.extend_from_slice(b": ");
        write(&mut self.bytes);
        self.finish_line(start, colon, name.id);
    }

    fn finish_line(&mut self, start: usize, colon: usize, id: u8) {
        if !is_field_value(&self.bytes[start..]) {
            self.bytes[start..].iter_mut().filter(|byte| is_control(**byte)).for_each(|byte| *byte = b' ');
        }
        self.bytes.extend_from_slice(b"\r\n");
        self.push(Field { start: start as u32, colon: colon as u32, end: self.bytes.len() as u32, id });
    }

    #[inline]
    pub(crate) fn push(&mut self, field: Field) {
        self.present.0 |= 1 << field.id;
        self.fields.push(field);
    }

    /// Replaces all lines with this name.
    #[inline]
    pub fn set<'n>(&mut self, name: impl Into<Name<'n>>, value: impl AsRef<[u8]>) {
        let name = name.into();
        self.remove(name);
        self.append(name, value);
    }

    /// Replaces the lines with this name by one that has all of their values, and then `last`, if there is one.
    pub fn join(&mut self, name: Name<'_>, separator: &[u8], last: Option<&[u8]>) {
        let matching = self.fields.iter().filter(|field| field.is(name, &self.bytes));
        let Some(first) = matching.clone().next().copied() else {
            return last.into_iter().for_each(|last| self.append(name, last));
        };
        let start = self.bytes.len();
        self.bytes.extend_from_within(first.start as usize..=first.colon as usize);
        let colon = self.bytes.len() - 1;
        self.bytes.push(b' ');
        for field in &self.fields {
            if field.is(name, &self.bytes) {
                let padded = &self.bytes[field.colon as usize + 1..field.end as usize - 2];
                let from = field.end as usize - 2 - padded.trim_ascii_start().len();
                let to = from + padded.trim_ascii().len();
                self.bytes.extend_from_within(from..to);
                self.bytes.extend_from_slice(separator);
            }
        }
        match last {
            Some(last) => self.bytes.extend_from_slice(last),
            None => self.bytes.truncate(self.bytes.len() - separator.len()),
        }
        self.remove(name);
        self.finish_line(start, colon, name.id);
    }

    #[inline]
    pub fn remove<'n>(&mut self, name: impl Into<Name<'n>>) {
        let name = name.into();
        if name.id == OTHER {
            self.fields.retain(|field| !field.is(name, &self.bytes));
        } else {
            self.remove_all(NameSet(1 << name.id));
        }
    }

    #[inline]
    pub fn remove_all(&mut self, names: NameSet) {
        if self.contains_any(names) {
            self.fields.retain(|field| !names.has(field.id));
            self.present.0 &= !names.0;
        }
    }

    /// Keeps the lines whose name `keep` accepts.
    pub fn retain(&mut self, keep: impl Fn(&[u8]) -> bool) {
        self.fields.retain(|field| keep(field.name(&self.bytes)));
        self.present.0 = self.fields.iter().fold(0, |present, field| present | 1 << field.id);
    }

    /// Removes the headers that concern one connection only, with those that `Connection` names (RFC 9110 section 7.6.1).
    pub fn remove_hop_by_hop(&mut self) {
        if !self.contains_any(HOP_BY_HOP) {
            return;
        }
        let is_usual =
            |option: &[u8]| option.eq_ignore_ascii_case(b"keep-alive") || option.eq_ignore_ascii_case(b"close");
        if !self.get_all(name::CONNECTION).all(is_usual) {
            let named: BTreeSet<Vec<u8>> = self.list(name::CONNECTION).map(<[u8]>::to_ascii_lowercase).collect();
            self.retain(|name| !named.contains(&name.to_ascii_lowercase()));
        }
        self.remove_all(HOP_BY_HOP);
    }

    /// Removes what must not be in trailers, because a receiver might take it for a header (RFC 9110 section 6.5.1).
    pub fn restrict_to_trailers(&mut self) {
        self.remove_all(NameSet(!(1 << OTHER | 1 << name::ETAG.id)));
    }

    pub fn clear(&mut self) {
        if self.bytes.capacity() > RETAINED_BYTES_MAX {
            *self = Self::default();
        }
        self.bytes.clear();
        self.fields.clear();
        self.present = NameSet::default();
    }

    /// Writes the lines as HTTP/1, except those with one of these names.
    pub(crate) fn encode(&self, except: NameSet, to: &mut Vec<u8>) {
        let mut run = 0..0;
        for field in self.fields.iter().filter(|field| !except.has(field.id)) {
            if field.start as usize != run.end {
                to.extend_from_slice(&self.bytes[run]);
                run = field.start as usize..0;
            }
            run.end = field.end as usize;
        }
        to.extend_from_slice(&self.bytes[run]);
    }
}

impl<'n, N: Into<Name<'n>>, V: AsRef<[u8]>> FromIterator<(N, V)> for Headers {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(lines: I) -> Self {
        let mut headers = Self::default();
        lines.into_iter().for_each(|(name, value)| headers.append(name, value));
        headers
    }
}

impl PartialEq for Headers {
    fn eq(&self, other: &Self) -> bool {
        let mut pairs = self.iter().zip(other.iter());
        self.len() == other.len() && pairs.all(|(one, other)| one.0.eq_ignore_ascii_case(other.0) && one.1 == other.1)
    }
}

impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines = self.iter().map(|(name, value)| (String::from_utf8_lossy(name), String::from_utf8_lossy(value)));
        f.debug_map().entries(lines).finish()
    }
}
