use super::*;
use crate::commands::Context;
use crate::commands::script::sha1_hex;
use crate::resp::Version;
use std::sync::Arc;

fn run(vm: &mut Option<Vm>, source: impl AsRef<[u8]>, limits: Limits) -> Result<String, Stop> {
    let script = Arc::new(Script::new(source.as_ref(), sha1_hex(source.as_ref())).unwrap());
    let call = Call { script, keys: vec!["k".into()], args: Vec::new(), mode: Mode::ReadWrite, database: 0 };
    let workspace = Workspace::new([("k".into(), None)], Context { version: Version::Two, now_ms: 0 });
    Vm::run(vm, &call, workspace, limits).map(|(reply, _)| String::from_utf8_lossy(&reply).into_owned())
}

/// Without its bound, each of these would take minutes or crash the process.
#[test]
fn no_script_escapes_the_limits() {
    let sparse = "local t = {1, 2, 3, 4, [8] = 1, [16] = 1, [32] = 1} for i = 29, 2, -1 do t[2^i] = 1 end t[5] = 1";
    for script in [
        "while true do pcall(function() while true do end end) end",
        "xpcall(function() while true do end end, function() while true do end end)",
        "xpcall(error, function() while true do end end)",
        "local function f() return f() end f()",
        "pcall(string.rep, 'x', 1e9) return 1",
        "xpcall(function() return ('x'):rep(1e9) end, type) return 1",
        "local t = {} while true do t[#t + 1] = {} end",
        "while true do (''):rep(2^31 - 1) end",
        "pcall(string.match, ('a'):rep(99), ('a-'):rep(99) .. 'b') return 1",
        "for _ in ('a'):rep(9999):gmatch('.*.*.*b') do end",
        "return ('a'):rep(999):find(('a?'):rep(999))",
        "return ('('):rep(50000):gsub('%b()', '')",
        "return ('a'):rep(50000):gsub('(b?)', ('%1'):rep(20000))",
        "return ('a'):rep(60000):find(('a'):rep(30000) .. 'b', 1, true)",
        "local s, t = ('a'):rep(50000), {} for i = 1, 1000 do t[i] = s end table.sort(t)",
        "table.insert({}, -2^30, 1)",
        &format!("{sparse} for _ = 1, 1e9 do table.remove(t, 1) end"),
        "local t = {} t[1] = t return t",
        "local t = {} for _ = 1, 30 do t = {t, t, t} end return t",
        "local t = {} for _ = 1, 99 do t = {t, t} end return cjson.encode(t)",
        "redis.call('setrange', 'k', 16000000, 'x')",
        "local s, t = ('a'):rep(50000), {} for i = 1, 999 do t[i] = s end redis.pcall('del', unpack(t))",
    ] {
        let outcome = run(&mut None, script, Limits::SHORT);
        assert!(matches!(outcome, Err(Stop::Limit(_))), "{script}: {outcome:?}");
    }
    for script in [
        "return unpack({}, 0, 2^31 - 1)",
        "return unpack({}, -2^31, 2^31 - 1)",
        "table.insert({}, 2^31, 1)",
        "local function f() return (('a'):gsub('a', f)) end f()",
        "error(setmetatable({}, {__tostring = function() while true do end end}))",
        "return cjson.decode(('['):rep(9999))",
        "local t = {} t[1] = t return cjson.encode(t)",
    ] {
        let outcome = run(&mut None, script, Limits::LONG);
        assert!(outcome.as_ref().is_ok_and(|reply| reply.starts_with("-ERR ")), "{script}: {outcome:?}");
    }
}

#[test]
fn script_has_no_bytecode_files_or_system() {
    let bytecode = Lua::new().load("return 1").into_function().unwrap().dump(false);
    assert!(matches!(run(&mut None, bytecode, Limits::LONG), Err(Stop::Syntax(_))));
    let names = "os io debug package require module dofile loadfile load loadstring getfenv setfenv newproxy print \
        coroutine string.dump ('').dump ('').gfind table.foreachi rawget(_G,'os') getmetatable(_G)";
    for name in names.split_whitespace() {
        let outcome = run(&mut None, format!("return {name} and 1"), Limits::LONG);
        assert!(outcome.is_err() || outcome.as_ref().is_ok_and(|reply| reply.starts_with(['-', '$'])), "{name}");
    }
}

#[test]
fn script_leaves_nothing_for_the_next_one() {
    let probe = "return {pcall(function() return x end) or rawget(_G, 1) or rawget(string, 1) or string.x or redis.x \
        or ('').x or KEYS.x or getmetatable('')[1] or false, ('a'):upper(), type(redis.call('get', 'k'))}";
    let vm = &mut None;
    let mut reuses = 0;
    for script in [
        "x = 1",
        "_G.x = 1",
        "rawset(string, 'x', 1)",
        "table.insert(_G, 1)",
        "table.insert(string, 1) error()",
        "table.insert(getmetatable(''), 1)",
        "getmetatable('').__index.x = 1",
        "setmetatable(redis, {__index = {x = 1}})",
        "string.upper = string.lower",
        "KEYS.x = 1 redis.setresp(3)",
    ] {
        run(vm, script, Limits::LONG).unwrap();
        reuses += usize::from(vm.is_some());
        assert_eq!(run(vm, probe, Limits::LONG).unwrap(), "*3\r\n$-1\r\n$1\r\nA\r\n$7\r\nboolean\r\n", "{script}");
    }
    assert_eq!(reuses, 7);
}
