//! Estimates how much memory a protobuf message takes once it is decoded, from its bytes and the descriptors.
//!
//! Must never: accept bytes that it has not understood to their end. The decoder might read them differently.

use std::collections::HashMap;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};

/// The decoder has the same limit.
const MAX_DEPTH: usize = 100;
/// How deep the messages in a message count as a part of it. Types may be recursive.
const MAX_INLINE_DEPTH: usize = 6;
/// A string or a list, without its content.
const VEC_BYTES: usize = 24;
const NUMBER_BYTES: usize = 8;
/// The least that a field on the wire counts: a small allocation.
const MIN_FIELD_BYTES: usize = 32;
/// A list doubles when it is full.
const LIST_GROWTH: usize = 2;

/// A type of message in [`Shapes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShapeId(usize);

/// What the fields of all messages cost.
#[derive(Debug)]
pub struct Shapes {
    ids: HashMap<String, ShapeId>,
    fields: Vec<Vec<Field>>,
}

#[derive(Debug)]
struct Field {
    number: i32,
    /// What each occurrence adds to a list. 0 for a field that is not a list.
    entry_bytes: usize,
    content: Content,
}

#[derive(Debug, Clone, Copy)]
enum Content {
    Message(ShapeId),
    Text,
    /// In a packed list, each byte may be an entry.
    Numbers,
}

type Messages<'a> = HashMap<String, &'a DescriptorProto>;

impl Shapes {
    pub fn new(descriptors: &FileDescriptorSet) -> Self {
        let mut messages = Messages::new();
        for file in &descriptors.file {
            collect_messages(&format!(".{}", file.package()), &file.message_type, &mut messages);
        }
        let mut ids = HashMap::new();
        let mut in_order = Vec::new();
        for (name, message) in &messages {
            ids.insert(name.clone(), ShapeId(in_order.len()));
            in_order.push(*message);
        }
        let to_field = |field: &FieldDescriptorProto| Field {
            number: field.number(),
            entry_bytes: match field.label() {
                Label::Repeated => LIST_GROWTH * value_bytes(&messages, field, MAX_INLINE_DEPTH),
                Label::Optional | Label::Required => 0,
            },
            content: match (ids.get(field.type_name()), field.r#type()) {
                (Some(id), _) => Content::Message(*id),
                (None, Type::String | Type::Bytes) => Content::Text,
                (None, _) => Content::Numbers,
            },
        };
        let fields: Vec<Vec<Field>> = in_order
            .iter()
            .map(|message| message.field.iter().map(to_field).collect())
            .collect();
        Self { ids, fields }
    }

    /// Finds a type by its name in the descriptors, such as `.plasmavmc.Vm`.
    pub fn find(&self, name: &str) -> Option<ShapeId> {
        self.ids.get(name).copied()
    }

    /// The estimate, or some number above `limit`. `None`: the message is malformed.
    pub fn decoded_bytes(&self, shape: ShapeId, message: &[u8], limit: usize) -> Option<usize> {
        self.measure(shape, message, limit, MAX_DEPTH)
    }

    fn measure(&self, shape: ShapeId, mut message: &[u8], limit: usize, depth: usize) -> Option<usize> {
        let (fields, depth) = (self.fields.get(shape.0)?, depth.checked_sub(1)?);
        let mut bytes = 0;
        while !message.is_empty() && bytes <= limit {
            let (number, wire_type) = decode_key(&mut message).ok()?;
            let field = fields.iter().find(|field| u32::try_from(field.number) == Ok(number));
            bytes += MIN_FIELD_BYTES + field.map_or(0, |field| field.entry_bytes);
            let Some(field) = field.filter(|_| wire_type == WireType::LengthDelimited) else {
                skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
                continue;
            };
            let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
            let (content, rest) = message.split_at_checked(length)?;
            message = rest;
            bytes += match field.content {
                Content::Message(inner) => self.measure(inner, content, limit.saturating_sub(bytes), depth)?,
                Content::Text => length,
                Content::Numbers => length * LIST_GROWTH * NUMBER_BYTES,
            };
        }
        Some(bytes)
    }
}

fn collect_messages<'a>(scope: &str, messages: &'a [DescriptorProto], found: &mut Messages<'a>) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        collect_messages(&name, &message.nested_type, found);
        found.insert(name, message);
    }
}

/// The size of one value of a field. A message has room for all its fields, whether they are set or not.
fn value_bytes(messages: &Messages<'_>, field: &FieldDescriptorProto, depth: usize) -> usize {
    let inner_bytes = |inner: &FieldDescriptorProto| match inner.label() {
        Label::Repeated => VEC_BYTES,
        Label::Optional | Label::Required => value_bytes(messages, inner, depth - 1),
    };
    match (messages.get(field.type_name()), field.r#type()) {
        (Some(message), _) if depth > 0 => message.field.iter().map(inner_bytes).sum(),
        (_, Type::String | Type::Bytes | Type::Message) => VEC_BYTES,
        _ => NUMBER_BYTES,
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_proto::api::{CreateVmRequest, DeclaredEnvironment, DeclaredVm, PlanEnvironmentRequest};
    use prost::Message as _;

    use super::*;

    fn estimate(message: &[u8]) -> Option<usize> {
        let shapes = Shapes::new(&FileDescriptorSet::decode(plasmavmc_proto::DESCRIPTORS).unwrap());
        let shape = shapes.find(".plasmavmc.PlanEnvironmentRequest").unwrap();
        shapes.decoded_bytes(shape, message, usize::MAX)
    }

    fn plan_of(vm: DeclaredVm, count: usize) -> Vec<u8> {
        let environment = DeclaredEnvironment {
            vms: vec![vm; count],
            ..Default::default()
        };
        let request = PlanEnvironmentRequest {
            environment: Some(environment),
            ..Default::default()
        };
        request.encode_to_vec()
    }

    #[test]
    fn an_empty_entry_counts_with_its_size_in_memory_also_behind_an_unknown_group() {
        let plan = plan_of(DeclaredVm::default(), 1000);
        let group: &[u8] = &[(15 << 3) | 3, (15 << 3) | 4];
        for message in [[group, plan.as_slice()].concat(), plan] {
            assert!(estimate(&message).unwrap() >= 1000 * size_of::<DeclaredVm>());
        }
    }

    #[test]
    fn a_thousand_vms_fit_into_half_of_the_account_of_a_user() {
        let vm = CreateVmRequest {
            name: "web".to_owned(),
            disks: vec![Default::default(); 2],
            nics: vec![Default::default()],
            ..Default::default()
        };
        let declared = DeclaredVm {
            vm: Some(vm),
            ..Default::default()
        };
        assert!(estimate(&plan_of(declared, 1000)).unwrap() < 16 << 20);
    }

    #[test]
    fn a_field_that_is_longer_than_its_message_is_refused() {
        // The decoder would decode the VM, and only then notice that it ends outside of the environment.
        assert_eq!(estimate(&[0x0a, 2, 0x22, 2, 0x12, 0]), None);
    }
}
