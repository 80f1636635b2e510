//! The routes of the metrics and the web interface.

use crate::{metrics, ui};
use api_core::routes::Requirement::Open;
use api_core::routes::Section;
use api_core::sections;

pub static SECTIONS: &[Section] = sections! {
    "Metrics" on [Main] {
        GET "/v1/metrics" => metrics::read, Open, "Returns metrics as JSON, or with `?format=prometheus` as text.";
    }
    "Web interface" on [Main] {
        GET "/" => ui::redirect, Open, "Redirects to `/ui/`.";
        GET "/ui" => ui::redirect, Open, "Redirects to `/ui/`.";
        GET "/ui/" => ui::file, Open, "The start page. The interface asks for a token itself.";
        GET "/ui/{*path}" => ui::file, Open, "The other pages, and their assets.";
    }
};
