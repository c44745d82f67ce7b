-- Handles every request. KEYS[1] is the hash. Its field KEY holds a cell's value, and #KEY holds the cell's
-- version.
local root, operation, generation, key = KEYS[1], ARGV[1], ARGV[2], ARGV[3]

local function field(info, name)
  local _, last = string.find(info, '\n' .. name .. ':', 1, true)
  return last and string.match(info, '^%w+', last + 1)
end

local function write(...)
  -- A server that is out of memory lets a script write once the script has run a delete, so start with a
  -- no-op delete. Elections must keep working, because the leader may be the process that frees memory.
  redis.call('HDEL', root, '')
  redis.call('HSET', root, ...)
end

local server, replication = redis.call('INFO', 'server'), redis.call('INFO', 'replication')
local run, history = field(server, 'run_id'), field(replication, 'master_replid')
if not run or not history then
  return redis.error_reply('NOIDENTITY INFO lacks run_id or master_replid')
end
if field(replication, 'role') ~= 'master' then
  return redis.error_reply('READONLY this server is a replica')
end
-- A backup with `redis-cli --rdb` is also listed as a replica, but with port 0.
local has_replicas = string.find(replication, ',port=[1-9]') and 1 or 0

-- The random name disappears together with the hash, which reveals a flush or an eviction.
local name = redis.call('HGET', root, '@name')
if not name and operation == 'open' then
  -- Append the server's time, so that a duplicate of this request cannot recreate an earlier name.
  name = key .. (field(server, 'server_time_usec') or '')
  write('@name', name)
end
-- This formula is part of the stored format: versions that computed different generations would each elect a
-- leader.
local current = name and string.sub(redis.sha1hex(run .. history .. root .. name), 1, 16)
if operation == 'open' then
  return { current, name }
elseif current ~= string.sub(generation, 1, 16) then
  return redis.error_reply('GENERATION the server may have lost data: a restart, a flush, a failover, or redis-cli --rdb (use BGSAVE instead)')
end

-- Publishes a signed change notification. A missing permission to publish is not an error. A user without
-- access to the hash cannot read the name, and so cannot forge the signature.
local function hint(message)
  local signature = redis.sha1hex(name .. generation .. redis.sha1hex(message))
  redis.pcall('PUBLISH', root .. ':' .. generation, signature .. ' ' .. message)
end

if operation == 'get' then
  return redis.call('HMGET', root, '#' .. key, key)
elseif operation == 'swap' then
  local expected, version, value = ARGV[4], ARGV[5], ARGV[6]
  -- An administrator may have deleted only the value.
  local found = redis.call('HEXISTS', root, key) == 1 and redis.call('HGET', root, '#' .. key) or ''
  if found ~= expected then
    return 0
  end
  write('#' .. key, version, key, value)
  -- Notify only about elections, because session renewals would wake every process. Every process receives
  -- each notification, so include the value only if it is small.
  if string.sub(key, 1, 9) == 'election.' then
    hint(key .. ' ' .. version .. (#value <= 2048 and ' ' .. expected .. ' ' .. value or ''))
  end
  return 1
elseif operation == 'list' then
  -- Avoid HSCAN, because Redis 7 copies every value for it.
  local cells = {}
  for _, cell in ipairs(redis.call('HKEYS', root)) do
    local version = string.find(cell, '^%a') and redis.call('HGET', root, '#' .. cell)
    if version then
      table.insert(cells, cell .. ' ' .. version)
    end
  end
  return { table.concat(cells, '\n'), has_replicas }
elseif operation == 'replicas' then
  return has_replicas
elseif operation == 'delete' then
  if redis.call('HDEL', root, '#' .. key, key) > 0 then
    hint(key)
  end
  return 1
end
