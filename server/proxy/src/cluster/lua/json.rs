//! `cjson.encode` and `cjson.decode`, with the default settings of Lua CJSON.

use super::budget::{Budget, Limit};
use mlua::{Error, Lua, LuaString, Result, Table, Value};
use serde_json::Value as Json;

/// Maximum nesting of tables, which is also the limit of the parser.
const DEPTH_MAX: usize = 128;
/// The steps for a byte of parsed text. They also bound the memory of the parser, which Lua does not count.
const DECODE_STEPS_PER_BYTE: usize = 32;

pub fn decode(lua: &Lua, budget: &Budget, text: &[u8]) -> Result<Value> {
    budget.charge(text.len() * DECODE_STEPS_PER_BYTE)?;
    to_lua(
        lua,
        budget,
        &serde_json::from_slice(text).map_err(|error| Error::runtime(format!("invalid JSON: {error}")))?,
    )
}

fn to_lua(lua: &Lua, budget: &Budget, json: &Json) -> Result<Value> {
    budget.charge(1)?;
    Ok(match json {
        Json::Null => Value::NULL,
        Json::Bool(flag) => Value::Boolean(*flag),
        Json::Number(number) => Value::Number(number.as_f64().unwrap_or(f64::NAN)),
        Json::String(text) => Value::String(lua.create_string(text)?),
        Json::Array(elements) => {
            let table = lua.create_table()?;
            elements.iter().zip(1..).try_for_each(|(element, at)| table.raw_seti(at, to_lua(lua, budget, element)?))?;
            Value::Table(table)
        }
        Json::Object(fields) => {
            let table = lua.create_table()?;
            fields.iter().try_for_each(|(name, value)| table.raw_set(name.as_str(), to_lua(lua, budget, value)?))?;
            Value::Table(table)
        }
    })
}

pub fn encode(lua: &Lua, budget: &Budget, value: &Value) -> Result<LuaString> {
    let mut encoder = Encoder { lua, budget, out: Vec::new() };
    encoder.write(value, 0)?;
    lua.create_string(encoder.out)
}

struct Encoder<'a> {
    lua: &'a Lua,
    budget: &'a Budget,
    out: Vec<u8>,
}

fn cannot_encode(what: &str, reason: &str) -> Error {
    Error::runtime(format!("Cannot serialise {what}: {reason}"))
}

impl Encoder<'_> {
    fn write(&mut self, value: &Value, depth: usize) -> Result<()> {
        self.budget.charge(10)?;
        match value {
            _ if value.is_nil() || value.is_null() => self.out.extend(b"null"),
            Value::Boolean(flag) => self.out.extend(flag.to_string().bytes()),
            Value::Number(number) if !number.is_finite() => {
                return Err(cannot_encode("number", "must not be NaN or Inf"));
            }
            Value::Integer(_) | Value::Number(_) => self.write_text(value)?,
            Value::String(_) => self.write_quoted(value)?,
            Value::Table(_) if depth == DEPTH_MAX => return Err(cannot_encode("table", "excessive nesting")),
            Value::Table(table) => self.write_table(table, depth + 1)?,
            other => return Err(cannot_encode(other.type_name(), "type not supported")),
        }
        if self.out.len() > self.budget.limits.data_bytes { Err(self.budget.exceed(Limit::Data)) } else { Ok(()) }
    }

    fn write_quoted(&mut self, value: &Value) -> Result<()> {
        self.out.push(b'"');
        self.write_text(value).map(|()| self.out.push(b'"'))
    }

    /// Appends a string or a number with escapes. Only a key can have another type.
    fn write_text(&mut self, value: &Value) -> Result<()> {
        let text = self.lua.coerce_string(value.clone())?;
        let text = text.ok_or_else(|| cannot_encode(value.type_name(), "table key must be a number or string"))?;
        self.budget.charge(6 * text.as_bytes().len())?;
        for &byte in text.as_bytes().iter() {
            match b"\"\\/\x08\x0c\n\r\t".iter().position(|escaped| *escaped == byte) {
                Some(at) => self.out.extend([b'\\', b"\"\\/bfnrt"[at]]),
                None if byte.is_ascii_control() => self.out.extend(format!("\\u{byte:04x}").bytes()),
                None => self.out.push(byte),
            }
        }
        Ok(())
    }

    /// A table is an array if all of its keys are positive integers. Its holes become nulls.
    fn write_table(&mut self, table: &Table, depth: usize) -> Result<()> {
        let mut count = 0;
        let mut length = Some(0);
        table.for_each(|key: Value, _: Value| {
            let index = key.as_integer().filter(|index| *index > 0);
            count += 1;
            length = length.zip(index).map(|(length, index)| index.max(length));
            self.budget.charge(10)
        })?;
        let length = length.filter(|length| *length > 0);
        self.out.push(if length.is_some() { b'[' } else { b'{' });
        match length {
            Some(length) if length > 10.max(2 * count) => {
                return Err(cannot_encode("table", "excessively sparse array"));
            }
            Some(length) => {
                (1..=length).try_for_each(|at| self.write(&table.raw_get(at)?, depth).map(|()| self.out.push(b',')))?;
            }
            None => table.for_each(|key, value| {
                self.write_quoted(&key)?;
                self.out.push(b':');
                self.write(&value, depth).map(|()| self.out.push(b','))
            })?,
        }
        self.out.pop_if(|last| *last == b',');
        self.out.push(if length.is_some() { b']' } else { b'}' });
        Ok(())
    }
}
