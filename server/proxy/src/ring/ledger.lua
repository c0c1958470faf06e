-- The steps on a stand-in's ledger of one home server; see ledger.rs. Each step is atomic.
local record, fence, journal = unpack(KEYS)
local step = table.remove(ARGV, 1)

-- Calls a command in the database of the ledger. A server with only one database keeps the ledger in that.
local function ledger(...)
  redis.pcall('SELECT', 1)
  local reply = redis.call(...)
  redis.call('SELECT', 0)
  return reply
end

if step == 'read' then
  -- If the record was evicted, the journal still proves that the home server, ARGV[1], was skipped.
  local has_journal = ledger('SCARD', journal) > 0
  local skipped = ledger('MGET', record)[1]
  if has_journal and (skipped or '') == '' then skipped = ARGV[1] end
  return {skipped, ledger('EXISTS', fence)}
elseif step == 'record' then
  if #ARGV[1] >= ledger('STRLEN', record) then ledger('SET', record, ARGV[1]) end
elseif step == 'fence' then
  -- A server that is out of memory lets a script write only after a command that frees memory.
  ledger('DEL', fence)
  ledger('PSETEX', fence, ARGV[1], 1)
  return ledger('SRANDMEMBER', journal, 128)
elseif step == 'dump' then
  local copies, bytes = {}, 0
  for _, key in ipairs(ARGV) do
    if bytes < 1e6 and ledger('SISMEMBER', journal, key) == 1 then
      local value = redis.call('DUMP', key) or ''
      -- RESTORE takes 0 for a key that never expires.
      local ttl = redis.call('PTTL', key)
      table.insert(copies, {key, value, string.format('%d', ttl == -1 and 0 or math.max(ttl, 1))})
      bytes = bytes + #value
    end
  end
  return copies
elseif step == 'remove' then
  -- A proxy that was paused must not remove the writes of a later outage.
  for at = 1, #ARGV, 2 do
    local key, value = ARGV[at], ARGV[at + 1]
    local is_copied = (redis.call('DUMP', key) or '') == value and (value ~= '' or ledger('EXISTS', fence) == 1)
    if is_copied and ledger('SREM', journal, key) == 1 then redis.call('DEL', key) end
  end
elseif step == 'close' and ledger('EXISTS', journal) == 0 then
  ledger('DEL', record)
end
