# Ordinary mistakes in every front end: each call, and a part of its error message. mistakes.rs runs them.
# `{}` means that a front end cannot express the mistake. The text after ` < ` is stdin or the request's body.

missing await:
  python:
    "db.transact(lambda t: threading.Thread(target=blocked_helper, args=[t]).start())": nothing was written
    "db.transact(lambda t: threading.Timer(0, lambda: blocked_helper(t)).start())": nothing was written
    "db.transact(lambda t: (pool.submit(blocked_helper, t), t.get('count'), t.add('count')))": nothing was written
    "db.transact(lambda t: (t.add('count'), pool.submit(blocked_helper, t=view.within(t))))": nothing was written
  asyncio:
    "db.transact(forgetting(lambda t: t.patch('doc/1', {'n': 2})))": nothing was written
    "db.transact(forgetting(lambda t: t.touch('doc/1', 60)))": nothing was written
    "db.transact(forgetting(lambda t: view.within(t).patch('1', {'n': 2})))": nothing was written
    "db.transact(forgetting(lambda t: asyncio.create_task(helper(t))))": nothing was written
    "db.transact(forgetting(lambda t: asyncio.create_task(slow_helper(t))))": nothing was written
    "db.transact(forgetting(lambda t: asyncio.gather(slow_helper(view.within(t)))))": nothing was written
    "db.transact(forgetting(lambda t: asyncio.create_task(asyncio.to_thread(blocked_helper, t))))": nothing was written
    "db.transact(forgetting(lambda t: pool.submit(blocked_helper, t)))": nothing was written
    "db.transact(forgetting(lambda t: asyncio.create_task(t.touch('doc/1', 60))))": nothing was written
    "db.transact(forgetting(helper))": helper() was never awaited
    "db.transact(failing_helper)": the helper failed
  typescript:
    "db.transact(forgetting(helper))": nothing was written
    "db.transact(forgetting((t) => t.scan('doc/').then(() => helper(t))))": nothing was written
    "db.transact(forgetting((t) => t.touch('doc/1', 60)))": nothing was written
    "db.transact(forgetting((t) => view.within(t).patch('1', { n: 2 })))": nothing was written
  cli: {}
  rest: {}

misnamed condition:
  python: &condition
    "db.put('count', '0', ifVersion=0)": if_version
    "view.delete('1', version=1)": if_version
  asyncio: *condition
  typescript:
    "db.put('count', '0', { if_version: 0 })": ifVersion
    "db.putJson('count', 0, { overwrite: false })": ifVersion
    "view.delete('1', { ifVerison: 1 })": ifVersion
    "db.batch([{ op: 'put', key: 'count', value: '0', NX: true }])": ifVersion
    "db.transact((t) => t.delete('count', { expectedValue: '1' }))": ifValue
  cli:
    "put count 0 --nx": --if-absent
    'batch - < {"op": "delete", "key": "count", "ifVersion": 1}': if_version
  rest:
    "DELETE /v1/kv/count?if_version=1": If-Match
    "DELETE /v1/kv/count If-Version:1": If-Match
    'PUT /v1/kv/count < {"value": "0", "ifVersion": 0}': if_version

misnamed bound:
  python: &bound
    "db.add('count', -10, min=0)": at_least
    "db.transact(lambda t: t.add('count', 10, max=9))": at_most
  asyncio: *bound
  typescript:
    "db.add('count', -10, { min: 0 })": atLeast
    "db.transact((t) => t.add('count', 10, { at_most: 9 }))": atMost
    "db.patch('doc/1', { n: new Increment(-10, { minimum: 0 }) })": atLeast
  cli:
    "add count -10 --min 0": --at-least
  rest:
    'POST /v1/add/count < {"delta": -10, "min": 0}': at_least

misnamed filter:
  python: &filter
    "db.count('doc/', filter='n = 2')": where
  asyncio: *filter
  typescript:
    "db.count('doc/', { filter: 'n = 2' })": where
    "db.query('doc/', 'n = 2')": where
    "db.transact((t) => t.scan('doc/', { where: 'n = 2' }))": no option where
  cli:
    "query doc/ --filter n=2": --where
  rest:
    'POST /v1/query < {"prefix": "doc/", "filter": "n = 2"}': where

unsupported condition:
  python: &unsupported
    "db.put_many({'count': '0'}, if_version=0)": if_version
  asyncio: *unsupported
  typescript:
    "db.putMany({ count: '0' }, { ifVersion: 0 })": no option ifVersion
    "db.transact((t) => t.patch('doc/1', { n: 2 }, { ifVersion: 1 }))": no option ifVersion
    "db.transact((t) => t.touch('count', 1, { ifVersion: 1 }))": no option ifVersion
    "db.transact((t) => t.persist('count', { ifValue: '1' }))": no option ifValue
  cli:
    "delete --prefix doc/ --yes --if-version 1": --if-version
  rest:
    "DELETE /v1/range?prefix=doc/ If-Match:*": If-Match

unknown option of a bulk delete:
  python: &bulk
    "db.delete_prefix('doc/', where='n = 2')": where
    "db.delete_prefix('doc/', keepQueues=True)": keep_queues
    "db.queue('jobs').purge(state='dead')": state
  asyncio: *bulk
  typescript:
    "db.deleteRange('doc/', { where: 'n = 2' })": no option where
    "db.deleteRange('doc/', { keep_queues: true })": keepQueues
    "db.deleteRange('doc/', 'doc/0')": must be an object
    "db.queue('jobs').purge({ state: 'dead' })": no option state
    "db.queue('jobs').delete({ dryRun: true })": no option dryRun
  cli:
    "delete --prefix doc/ --yes --keep-queue": --keep-queues
    "delete --prefix doc/ --yes --where n=2": --where
  rest:
    "DELETE /v1/range?prefix=doc/&where=n": where
    "DELETE /v1/range?prefix=doc/&keepQueues=true": keep_queues
    "DELETE /v1/queues/jobs/jobs?state=dead": state

unset bound:
  python: &range
    "db.delete_prefix(None)": must not be None
    "db.delete_range('count', '')": END_OF_KEYS
    "db.transact(lambda t: t.scan(None))": prefix of scan() must not be None
    "db.transact(lambda t: view.within(t).scan(end=None))": end of scan() must not be None
    "db.delete_range('count', None)": end of delete_range() must not be None
    "db.scan(None)": must not be None
    "db.create_token(read=[''])": ALL_KEYS
    "db.queue('jobs').redrive(None)": must not be None
  asyncio: *range
  typescript:
    "db.deleteRange({ start: 'count' })": END_OF_KEYS
    "db.count(undefined)": must not be undefined
    "db.count({ prefix: undefined })": prefix must be a string
    "db.admin.createToken('t', { read: [''] })": ALL_KEYS
    "db.deleteRange({ start: 'count', end: undefined })": end must be a string
    "db.deleteRange({ start: 'count', end: '' })": END_OF_KEYS
    "db.transact((t) => t.query({ prefix: undefined }))": prefix must be a string
  cli:
    "delete --start count --end= --yes": --end
  rest:
    "DELETE /v1/range?start=count&end=": end must not be empty
    "DELETE /v1/range?all=": all must be true or false
    'POST /v1/query < {"prefix": null}': prefix must not be null
    'POST /v1/queues/jobs/redrive < {"ids": null}': ids must not be null
    "DELETE /v1/range?prefix=&end=e": prefix must not be empty

unset condition:
  python: &unset
    "db.put('count', '0', if_version=None)": must not be None
    "db.transact(lambda t: t.add('count', -10, at_least=None))": must not be None
    "db.batch([Put('count', '0', if_version=None)])": if_version of Put() must not be None
    "db.batch([Delete('count', None)], atomic=True)": if_version of Delete() must not be None
    "db.batch([Patch('doc/1', {'n': Increment(-10, at_least=None)})])": at_least of Increment() must not be None
    "db.patch('doc/1', {'a': {'n': Increment(-10, at_least=None)}})": must not be None
    "db.typed('doc/', Json(dict[str, int])).patch('1', {'n': None}, if_version=None)": must not be None
    "db.transact(lambda t: t.patch('doc/1', {'n': Increment(10, at_most=None)}))": must not be None
    "db.transact(lambda t: view.within(t).patch('1', {'n': Increment(10, at_most=None)}))": must not be None
  asyncio: *unset
  typescript:
    "db.put('count', '0', { ifVersion: undefined })": must not be undefined
    "db.patch('doc/1', { n: new Increment(-10, { atLeast: undefined }) })": must not be undefined
  cli:
    'batch - < {"op": "delete", "key": "count", "if_version": null}': must be a number
  rest:
    'POST /v1/batch < {"atomic": true, "operations": [{"delete": {"key": "count", "if_version": null}}]}': not be null
    'POST /v1/batch < {"operations": [{"delete": {"key": "count", "if_value": null}}]}': be null
    'PUT /v1/kv/count < {"value": "0", "if_version": null}': if_version must not be null
    'POST /v1/add/count < {"delta": -10, "at_least": null}': at_least must not be null

unset filter:
  python: &unfiltered
    "db.count('doc/', where=None)": must not be None
  asyncio: *unfiltered
  typescript:
    "db.count('doc/', { where: undefined })": must not be undefined
  cli:
    "query doc/ --where=": --where
  rest:
    'POST /v1/query < {"where": null}': where must not be null
    'POST /v1/aggregate < {"where": null}': where must not be null

unset option:
  python: &option
    "db.put('count', '0', ttl=None)": ttl of put() must not be None
    "db.add('count', idempotency_key=None)": must not be None
    "db.batch([Put('count', '0')], atomic=None)": must not be None
    "db.queue('jobs').send('x', deduplication_id='')": must not be ''
  asyncio: *option
  typescript:
    "db.put('count', '0', { ttl: undefined })": ttl of put must not be undefined
    "db.put('count', '0', { expiresIn: 60 })": no option expiresIn
    "db.add('count', undefined)": delta must not be undefined
    "db.add('count', 1, { idempotencyKey: null })": must not be null
    "db.batch([{ op: 'delete', key: 'count' }], { idempotencyKey: 'k' })": requires atomic
  cli: {}
  rest:
    'POST /v1/batch < {"operations": [{"put": {"key": "count", "value": "0", "ttl": null}}]}': ttl must not be null

list as one field:
  python: &list
    "db.create_index('i', prefix='doc/', field=['a', 'b'])": must be one field
    "db.query('doc/', order_by=['a', 'b'])": must be one field
  asyncio: *list
  typescript:
    "db.indexes.create('i', { prefix: 'doc/', field: ['a', 'b'] })": must be one field
    "db.query('doc/', { orderBy: ['a', 'b'] })": must be one field
  cli: {}
  rest:
    'POST /v1/indexes < {"name": "i", "prefix": "doc/", "field": ["a", "b"], "unique": true}': set fields

unreadable typed value:
  python: &typed
    "view.put('1', {'n': 'x'})": could not be read back
    "view.patch('1', {'n': Increment(0.5)})": could not be read back
    "db.transact(lambda t: view.within(t).patch('1', {'n': 'x'}))": could not be read back
    "db.queue('jobs', Json(int)).send('x')": could not be read back
  asyncio: *typed
  typescript:
    "view.put('1', { n: 'x' })": could not be read back
    "view.patch('1', { n: new Increment(0.5) })": could not be read back
    "view.patch('2', { other: 1 }, { create: true })": could not be read back
    "db.transact((t) => view.within(t).put('1', {}))": could not be read back
    "db.transact((t) => view.within(t).patch('1', { n: null }))": could not be read back
  cli: {}
  rest: {}
