//! A Lua state that runs one script at a time, and keeps only their compiled code in between.

use super::budget::{Budget, Limit, Limits, Stop};
use super::library::{self, Host, SCRIPT_NAME};
use super::values::ReplyWriter;
use crate::commands::interpret::Workspace;
use crate::commands::script::{Call, Mode, Script};
use crate::resp::write;
use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{Function, HookTriggers, Lua, LuaOptions, StdLib, Table, Value, VmState};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Weak;

/// Maximum number of compiled scripts that a state keeps.
const COMPILED_MAX: usize = 64;
/// A state that takes more memory after a run is dropped.
const KEPT_BYTES_MAX: usize = 1 << 20;
/// Maximum length of the message of an error that a script raises.
const MESSAGE_BYTES_MAX: usize = 4 << 10;

/// The encoded reply of a script with its keys afterwards, or the reason that the run has no effect.
pub type Outcome = Result<(Vec<u8>, Workspace), Stop>;

pub struct Vm {
    /// The scripts by their digest.
    compiled: HashMap<String, Function>,
    environment: Table,
    /// The function `run` of the prelude.
    run: Function,
    host: Rc<Host>,
    lua: Lua,
}

impl Vm {
    /// Runs `call` on `workspace`, which has its keys. It uses the state in `kept`, which must have the same `limits`,
    /// or a new one. It leaves a state there only if the script cannot have changed it.
    pub fn run(kept: &mut Option<Vm>, call: &Call, workspace: Workspace, limits: Limits) -> Outcome {
        let out_of_memory = Stop::Limit(Limit::Memory);
        let mut vm = kept.take().map_or_else(|| Vm::new(limits), Ok).map_err(|_| out_of_memory.clone())?;
        let version = workspace.context().version;
        vm.host.begin(workspace, call);
        let result = vm.evaluate(call, version);
        vm.host.budget.stopped().map_or(Ok(()), Err)?;
        // The prelude catches the errors of the script, so only the allocator can have failed.
        let ((reply, is_clean), workspace) = result.ok().zip(vm.host.end()).ok_or(out_of_memory)?;
        *kept = Some(vm).filter(|vm| is_clean && vm.lua.used_memory() <= KEPT_BYTES_MAX);
        Ok((reply, workspace))
    }

    /// Like [`Vm::run`] with a new state. The script stops as at a limit once the value of `caller` is dropped.
    pub fn run_for(caller: Weak<()>, call: &Call, workspace: Workspace, limits: Limits) -> Outcome {
        let vm = Vm::new(limits).map_err(|_| Stop::Limit(Limit::Memory))?;
        vm.host.budget.caller.get_or_init(|| caller);
        Vm::run(&mut Some(vm), call, workspace, limits)
    }

    fn new(limits: Limits) -> mlua::Result<Vm> {
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::default())?;
        let host = Rc::new(Host::new(Budget::new(limits)));
        let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude");
        let (environment, run) = prelude.call(library::functions(&lua, &host)?)?;
        let hooked = host.clone();
        let interval = limits.check_interval;
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(interval), move |_, _| {
            hooked.budget.charge(interval as usize).map(|()| VmState::Continue)
        })?;
        Ok(Vm { compiled: HashMap::new(), environment, run, host, lua })
    }

    /// Returns the encoded reply, and whether the state is as it was before.
    fn evaluate(&mut self, call: &Call, version: crate::resp::Version) -> mlua::Result<(Vec<u8>, bool)> {
        self.lua.set_memory_limit(self.lua.used_memory() + self.host.budget.limits.memory_bytes)?;
        let function = self.compile(&call.script)?;
        let mut out = Vec::new();
        if call.mode == Mode::Load {
            write::bulk(&mut out, call.script.digest.as_bytes());
            return Ok((out, true));
        }
        let arguments = (function, self.list(&call.keys)?, self.list(&call.args)?, rand::random_range(1..i32::MAX));
        let (is_ok, result, is_clean): (bool, Value, bool) = self.run.call(arguments)?;
        if is_ok {
            ReplyWriter { lua: &self.lua, host: &self.host, version, out: &mut out }.write(&result, 0)?;
        } else {
            write::error(&mut out, &self.error_text(result, &call.script)?);
        }
        Ok((out, is_clean))
    }

    fn compile(&mut self, script: &Script) -> mlua::Result<Function> {
        if let Some(function) = self.compiled.get(&script.digest) {
            return Ok(function.clone());
        }
        // Lua does not verify bytecode, which can therefore read and write any memory.
        let chunk = self.lua.load(&script.source[..]).set_mode(ChunkMode::Text).set_name(SCRIPT_NAME);
        let function =
            chunk.set_environment(self.environment.clone()).into_function().map_err(|error| match error {
                mlua::Error::SyntaxError { message, .. } => self.host.budget.stop(Stop::Syntax(message)),
                other => other,
            })?;
        if self.compiled.len() == COMPILED_MAX {
            self.compiled.clear();
        }
        self.compiled.insert(script.digest.clone(), function.clone());
        Ok(function)
    }

    fn list(&self, words: &[Bytes]) -> mlua::Result<Table> {
        let list = self.lua.create_table_with_capacity(words.len(), 0)?;
        for (at, word) in words.iter().enumerate() {
            // Strings with equal hashes take quadratic time, so the clock is checked for each.
            self.host.budget.charge(1)?;
            list.raw_seti(at + 1, self.lua.create_string(word)?)?;
        }
        Ok(list)
    }

    /// Returns Redis' text for the `failure` that has ended `script`.
    fn error_text(&self, failure: Value, script: &Script) -> mlua::Result<String> {
        let (code, value) = match failure {
            Value::Table(table) if let text @ Value::String(_) = table.raw_get("err")? => ("", text),
            other => ("ERR ", other),
        };
        let kind = value.type_name();
        let text = self.lua.coerce_string(value)?.map_or(kind.into(), |text| {
            let bytes = text.as_bytes();
            String::from_utf8_lossy(&bytes[..bytes.len().min(MESSAGE_BYTES_MAX)]).into_owned()
        });
        let place = library::place(self.host.failed_line.get());
        // The error of a wrapped library function names the line of its wrapper.
        let text = match text.strip_prefix("prelude:").and_then(|rest| rest.split_once(' ')) {
            Some((_, message)) => format!("{place}: {message}"),
            None => text,
        };
        Ok(format!("{code}{text} script: {}, on @{place}.", script.digest))
    }
}

#[cfg(test)]
mod tests;
