//! Converts the blocks within `connect` that `model`'s table describes.

use super::json::list_in;
use super::{Object, Reader, ident_of};
use crate::section::report_unknown;
use hcl_edit::expr::Expression;
use hcl_edit::structure::{Block, Structure};
use model::service::connect::schema::{Field, FieldKind};
use serde_json::{Value, json};

impl Reader<'_, '_, '_> {
    pub(super) fn mesh_block(&mut self, block: &Block, schema: &'static [Field]) -> Object {
        let mut object = Object::new();
        for structure in &block.body {
            let name = ident_of(structure);
            let Some(field) = schema.iter().find(|field| field.hcl == name.as_str()) else {
                let message = format!("unknown key `{}` in `{}`", name.as_str(), block.ident.as_str());
                report_unknown(name, name.as_str(), message, schema.iter().map(|field| field.hcl), self.source);
                continue;
            };
            match structure {
                Structure::Attribute(attribute) => {
                    object.extend(
                        self.mesh_attribute(&attribute.value, field).map(|value| (field.json.to_owned(), value)),
                    );
                }
                Structure::Block(inner) => self.inner_mesh_block(inner, field, &mut object),
            }
        }
        object
    }

    fn mesh_attribute(&mut self, at: &Expression, field: &Field) -> Option<Value> {
        Some(match field.kind {
            FieldKind::Bool => self.flag(at)?.into(),
            FieldKind::Integer(max) => self.number::<u32>(Some(at), 0, max.into(), 0).into(),
            FieldKind::Duration => self.nanoseconds(at)?.into(),
            FieldKind::Text => self.shared_text(at)?.into(),
            FieldKind::Texts => self.texts(at)?.into(),
            FieldKind::Ports => {
                let ports: Result<Vec<u16>, _> = self.texts(at)?.iter().map(|text| text.parse()).collect();
                ports.map_err(|_| self.source.problem(at, "must be a list of port numbers")).ok()?.into()
            }
            FieldKind::TextMap => json!(self.text_map(at)?),
            FieldKind::Opaque => self.opaque_map(at)?.into(),
            FieldKind::Block(_) | FieldKind::Blocks(_) | FieldKind::Labeled(_) => {
                self.source.problem(at, format!("`{0}` is a block: write `{0} {{ … }}` without `=`", field.hcl));
                return None;
            }
        })
    }

    fn inner_mesh_block(&mut self, block: &Block, field: &Field, object: &mut Object) {
        let value = match field.kind {
            FieldKind::Blocks(schema) => {
                return list_in(object, field.json).push(self.mesh_block(block, schema).into());
            }
            FieldKind::Labeled(schema) => {
                let label = self.label(block);
                object.entry(field.json).or_insert(json!({}))[label] = self.mesh_block(block, schema).into();
                return;
            }
            _ if object.contains_key(field.json) => return self.report_repeated(block),
            FieldKind::Block(schema) => self.mesh_block(block, schema).into(),
            FieldKind::TextMap => json!(self.strings_of(block)),
            FieldKind::Opaque => self.free_form(&block.body).into(),
            _ => {
                return self.source.problem(&block.ident, format!("`{0}` is an attribute: write `{0} = …`", field.hcl));
            }
        };
        object.insert(field.json.to_owned(), value);
    }
}
