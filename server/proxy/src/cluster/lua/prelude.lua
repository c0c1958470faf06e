-- Builds the environment of scripts from a list of allowed names, and returns it with the function that runs a script.
--
-- `host` has the functions of library.rs. A function of Lua's own library is wrapped if one call of it could take long:
-- the instruction hook does not run inside C code.
local host = ...
local charge, caught, measure = host.charge, host.caught, host.measure
local error, next, pcall, rawget, rawset, select = error, next, pcall, rawget, rawset, select
local tonumber, type, unpack, xpcall, floor = tonumber, type, unpack, xpcall, math.floor
local find, gmatch, gsub, match, rep = string.find, string.gmatch, string.gsub, string.match, string.rep
local insert, remove, sort = table.insert, table.remove, table.sort

local READ_ONLY = "Attempt to modify a readonly table"
-- Larger indexes could overflow the `int` of the C code.
local INDEX_MAX = 2 ^ 30

local function pick(from, names, to)
    for name in gmatch(names, "%S+") do to[name] = from[name] end
    return to
end

-- A script sees each library through an empty table, so that it leaves nothing for the next script.
local views, libraries = {}, {}
local function refuse_write() error(READ_ONLY, 2) end
local function read_only(library)
    local view = setmetatable({}, { __index = library, __newindex = refuse_write, __metatable = false })
    views[#views + 1], libraries[view] = view, library
    return view
end

local function index(number)
    number = tonumber(number)
    if number and not (number >= -INDEX_MAX and number <= INDEX_MAX) then error("index out of range") end
    return number
end

local strings = pick(string, "byte char format len lower reverse sub upper", {})
function strings.find(text, pattern, start, is_plain)
    return find(text, pattern, measure(is_plain and "plain" or "find", text, pattern, start), is_plain)
end
function strings.match(text, pattern, start)
    return match(text, pattern, measure("match", text, pattern, start))
end
function strings.gmatch(text, pattern)
    measure("gmatch", text, pattern)
    return gmatch(text, pattern)
end
function strings.gsub(text, pattern, with, count)
    measure("gsub", text, pattern, nil, type(with) == "string" and #with or 0)
    local replace = with
    if type(with) == "table" then replace = function(key) return with[key] end end
    if type(with) == "function" then replace = function(...) return with(...) end end
    return gsub(text, pattern, replace, count)
end
function strings.rep(text, count)
    return rep(text, text == "" and tonumber(count) and 0 or count)
end

-- Charges the moves of the elements from `position` on. A table with a few elements can have any length.
local function charge_moves(list, position)
    position = index(position)
    if position and type(list) == "table" and index(#list) > position then charge(#list - position) end
end

local tables = pick(table, "concat getn maxn", {})
function tables.insert(list, ...)
    if select("#", ...) == 2 then charge_moves(list, (...)) end
    return insert(list, ...)
end
function tables.remove(list, position)
    charge_moves(list, position)
    return remove(list, position)
end
local function is_less(a, b) return a < b end
function tables.sort(list, order)
    return sort(list, order == nil and is_less or function(a, b) return order(a, b) end)
end

-- Redis' generator, `lrand48`, with its state in two halves of 24 bits. That of the C library is shared by all scripts.
local HALF = 2 ^ 24
local seed_high, seed_low
local maths = pick(math, [[abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log log10 max min
    mod modf pi pow rad sin sinh sqrt tan tanh]], {})
function maths.randomseed(number)
    number = maths.modf(number)
    seed_high, seed_low = floor(number / 256) % HALF, number % 256 * 65536 + 0x330E
end
function maths.random(low, high)
    local product = seed_low * 0xECE66D + 11
    seed_high = (seed_high * 0xECE66D + seed_low * 0x5DE + floor(product / HALF)) % HALF
    seed_low = product % HALF
    local fraction = (seed_high * 128 + floor(seed_low / 2 ^ 17)) % 2147483647 / 2147483647
    if low == nil then return fraction end
    if high == nil then low, high = 1, low end
    low, high = floor(low), floor(high)
    if low > high then error("bad argument to 'random' (interval is empty)") end
    return low + floor(fraction * (high - low + 1))
end

local redis = host.redis
redis.LOG_DEBUG, redis.LOG_VERBOSE, redis.LOG_NOTICE, redis.LOG_WARNING = 0, 1, 2, 3
redis.REPL_NONE, redis.REPL_AOF, redis.REPL_SLAVE, redis.REPL_REPLICA, redis.REPL_ALL = 0, 1, 2, 2, 3
function redis.log() end
function redis.replicate_commands() return true end
function redis.set_repl(targets)
    if targets ~= redis.REPL_ALL then host.refuse("redis.set_repl") end
end
local WRONG_ARGUMENTS = "ERR wrong number or type of arguments"
function redis.status_reply(text)
    return type(text) == "string" and { ok = text } or { err = WRONG_ARGUMENTS }
end
function redis.error_reply(text)
    if type(text) ~= "string" then return { err = WRONG_ARGUMENTS } end
    if text:sub(1, 1) == "-" then text = text:sub(2) end
    return { err = find(text, " ", 1, true) and text or "ERR " .. text }
end

local globals = pick(_G, [[_VERSION assert error gcinfo getmetatable ipairs rawequal select
    setmetatable tonumber tostring type]], {})
globals.string, globals.table, globals.math = read_only(strings), read_only(tables), read_only(maths)
globals.redis, globals.cjson, globals.bit = read_only(redis), read_only(host.cjson), read_only(host.bit)
globals._G = read_only(globals)
local string_metatable = getmetatable("")
string_metatable.__index, string_metatable.__metatable = strings, read_only({ __index = globals.string })

function globals.collectgarbage(option)
    return option == "count" and collectgarbage("count") or 0
end
function globals.rawget(target, key) return rawget(libraries[target] or target, key) end
function globals.next(target, key) return next(libraries[target] or target, key) end
function globals.pairs(target)
    if libraries[target] then return globals.next, target, nil end
    return pairs(target)
end
function globals.rawset(target, key, value)
    if libraries[target] then error(READ_ONLY, 0) end
    return rawset(target, key, value)
end
function globals.unpack(list, first, last)
    if type(list) == "table" then index(last == nil and #list or last) end
    index(first)
    return unpack(list, first, last)
end

-- `caught` raises the error again if the script must stop.
local function end_pcall(is_ok, ...)
    if is_ok then return true, ... end
    local failure = caught((...))
    local text = type(failure) == "table" and rawget(failure, "err")
    return false, type(text) == "string" and text or failure
end
function globals.pcall(...) return end_pcall(pcall(...)) end

-- The handler runs after the stack is unwound. Lua would call it from within the hook, where no hook runs.
local function end_xpcall(handler, is_ok, ...)
    if is_ok then return true, ... end
    local is_handled, result = pcall(handler, caught((...)))
    if is_handled then return false, result end
    return false, caught(result)
end
function globals.xpcall(body, handler) return end_xpcall(handler, pcall(body)) end

local is_left_out = { cmsgpack = true, coroutine = true, load = true, loadstring = true, struct = true }
setmetatable(globals, { __index = function(_, name)
    if is_left_out[name] then host.refuse(name) end
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end })

-- Returns whether the script has succeeded, its result or its error, and whether the next script may use this state.
local function run(script, keys, args, first_seed)
    globals.KEYS, globals.ARGV = keys, args
    maths.randomseed(first_seed)
    local is_ok, result = xpcall(script, host.locate)
    globals.KEYS, globals.ARGV = nil, nil
    if not is_ok then result = caught(result) end
    -- `table.insert` ignores metatables.
    for at = 1, #views do
        if next(views[at]) then return is_ok, result, false end
    end
    return is_ok, result, true
end

return globals._G, run
