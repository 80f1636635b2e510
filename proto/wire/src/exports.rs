//! The stream in which a region tells another what it exports.

use crate::convert::{ConvertError, ToModel, ToPb};
use crate::pb;
use cluster_state::federation::ExportUpdate;

pub fn encode(update: &ExportUpdate) -> pb::ExportUpdate {
    update.to_pb()
}

pub fn decode(update: pb::ExportUpdate) -> Result<ExportUpdate, ConvertError> {
    update.to_model()
}
