//! Decodes the elements of a JSON list as they arrive, so that memory use does not depend on its length.

use anyhow::Result;
use serde::Deserializer;
use serde::de::{DeserializeOwned, IgnoredAny, SeqAccess, Visitor};
use std::fmt;
use std::io::Read;
use std::marker::PhantomData;

/// Passes the elements to `visit`. Its first error stops the visits and is the inner result.
pub fn for_each_element<T, F>(list: impl Read, visit: F) -> serde_json::Result<Result<()>>
where
    T: DeserializeOwned,
    F: FnMut(T) -> Result<()>,
{
    serde_json::Deserializer::from_reader(list).deserialize_seq(ElementVisitor { visit, element: PhantomData })
}

struct ElementVisitor<T, F> {
    visit: F,
    element: PhantomData<T>,
}

impl<'de, T: DeserializeOwned, F: FnMut(T) -> Result<()>> Visitor<'de> for ElementVisitor<T, F> {
    type Value = Result<()>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<Self::Value, A::Error> {
        while let Some(element) = list.next_element()? {
            if let Err(error) = (self.visit)(element) {
                // A list that is not read to its end is an error of its own, which would hide this one.
                while list.next_element::<IgnoredAny>()?.is_some() {}
                return Ok(Err(error));
            }
        }
        Ok(Ok(()))
    }
}
