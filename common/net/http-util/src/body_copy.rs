//! Lets a middleware see a request's body afterwards, without reading any that the handler does not read.

use axum::body::Body;
use axum::extract::Request;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use std::sync::Arc;

/// It is no larger than the handler's own limit for the body.
pub struct BodyCopy(Arc<Mutex<Vec<u8>>>);

impl BodyCopy {
    pub fn attach(request: &mut Request) -> Self {
        let copy = Arc::<Mutex<Vec<u8>>>::default();
        let shared = Arc::clone(&copy);
        let body = std::mem::take(request.body_mut());
        *request.body_mut() = Body::new(body.map_frame(move |frame| {
            frame.data_ref().into_iter().for_each(|data| shared.lock().extend_from_slice(data));
            frame
        }));
        Self(copy)
    }

    /// What was read of the body, as [`crate::read_body`] parses it.
    pub fn parse<T: DeserializeOwned>(&self) -> Option<T> {
        crate::read_body(&self.0.lock()).ok()
    }
}
