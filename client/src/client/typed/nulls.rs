//! Finds the parts of a value that JSON writes as `null`, although they are no `None` and no unit.

use serde::Serialize;
use serde_content::{Data, Number, Serializer, Value};

/// Returns the number of floats in `value` that are not finite, and of each `Some` whose content is `null`.
///
/// A type may restore them by its own rules, so only a lower number after the decoding shows a loss.
pub(super) fn hidden(value: &impl Serialize) -> Option<usize> {
    Serializer::new().human_readable().serialize(value).ok().as_ref().map(count)
}

fn count(value: &Value) -> usize {
    match value {
        Value::Number(Number::F32(number)) => usize::from(!number.is_finite()),
        Value::Number(Number::F64(number)) => usize::from(!number.is_finite()),
        Value::Option(Some(inner)) => {
            let is_null = serde_json::to_string(inner).is_ok_and(|json| json == "null");
            usize::from(is_null) + count(inner)
        }
        Value::Seq(values) | Value::Tuple(values) => values.iter().map(count).sum(),
        Value::Map(entries) => entries.iter().map(|(_, value)| count(value)).sum(),
        Value::Struct(named) => count_fields(&named.data),
        Value::Enum(variant) => count_fields(&variant.data),
        _ => 0,
    }
}

fn count_fields(data: &Data) -> usize {
    match data {
        Data::Unit => 0,
        Data::NewType { value } => count(value),
        Data::Tuple { values } => values.iter().map(count).sum(),
        Data::Struct { fields } => fields.iter().map(|(_, value)| count(value)).sum(),
    }
}
