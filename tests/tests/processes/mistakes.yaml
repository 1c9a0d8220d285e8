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
    "db.put('count', '0', { if_version: 0 })": use ifVersion
    "db.putJson('count', 0, { overwrite: false })": "use ifVersion: 0"
    "view.delete('1', { ifVerison: 1 })": use ifVersion
    "db.batch([{ op: 'put', key: 'count', value: '0', NX: true }])": "use ifVersion: 0"
    "db.transact((t) => t.delete('count', { expectedValue: '1' }))": use ifValue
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
    "db.add('count', -10, { min: 0 })": use atLeast
    "db.transact((t) => t.add('count', 10, { at_most: 9 }))": use atMost
    "db.patch('doc/1', { n: new Increment(-10, { minimum: 0 }) })": use atLeast
  cli:
    "add count -10 --min 0": --at-least
  rest:
    'POST /v1/add/count < {"delta": -10, "min": 0}': at_least

misnamed filter:
  python: &filter
    "db.count('doc/', filter='n = 2')": where
  asyncio: *filter
  typescript:
    "db.count('doc/', { filter: 'n = 2' })": use where
    "db.query('doc/', 'n = 2')": where
    "db.transact((t) => t.scan('doc/', { where: 'n = 2' }))": use query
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
    "db.delete_prefix(None)": NoneType
    "strict.delete_range('count', '')": empty bound
    "strict.transact(lambda t: t.scan(None))": prefix of scan() is None
    "strict.transact(lambda t: view.within(t).scan(end=None))": end of scan() is None
  asyncio: *range
  typescript:
    "db.deleteRange({ start: 'count', end: undefined })": end is undefined
    "strict.deleteRange({ start: 'count', end: '' })": is empty
    "db.transact((t) => t.query({ prefix: undefined }))": prefix is undefined
  cli:
    "delete --start count --end= --yes": --end
  rest:
    "DELETE /v1/range?start=count&end=": end must not be empty
    "DELETE /v1/range?prefix=&end=e": prefix must not be empty

unset condition:
  python: &unset
    "strict.put('count', '0', if_version=None)": is None
    "strict.transact(lambda t: t.add('count', -10, at_least=None))": is None
    "strict.batch([Put('count', '0', if_version=None)])": if_version of Put() is None
    "strict.batch([Delete('count', None)], atomic=True)": if_version of Delete() is None
    "strict.batch([Patch('doc/1', {'n': Increment(-10, at_least=None)})])": at_least of Increment() is None
    "strict.patch('doc/1', {'a': {'n': Increment(-10, at_least=None)}})": is None
    "strict.typed('doc/', Json(dict[str, int])).patch('1', {'n': None}, if_version=None)": is None
    "strict.transact(lambda t: t.patch('doc/1', {'n': Increment(10, at_most=None)}))": is None
    "strict.transact(lambda t: view.within(t).patch('1', {'n': Increment(10, at_most=None)}))": is None
  asyncio: *unset
  typescript:
    "strict.put('count', '0', { ifVersion: undefined })": is undefined
    "strict.patch('doc/1', { n: new Increment(-10, { atLeast: undefined }) })": is undefined
  cli:
    'batch - < {"op": "delete", "key": "count", "if_version": null}': must be a number
  rest:
    'POST /v1/batch < {"atomic": true, "operations": [{"delete": {"key": "count", "if_version": null}}]}': not be null
    'POST /v1/batch < {"operations": [{"delete": {"key": "count", "if_value": null}}]}': be null
    'PUT /v1/kv/count < {"value": "0", "if_version": null}': if_version must not be null
    'POST /v1/add/count < {"delta": -10, "at_least": null}': at_least must not be null

unset filter:
  python: &unfiltered
    "strict.count('doc/', where=None)": is None
  asyncio: *unfiltered
  typescript:
    "strict.count('doc/', { where: undefined })": is undefined
  cli:
    "query doc/ --where=": --where
  rest:
    'POST /v1/query < {"where": null}': where must not be null
    'POST /v1/aggregate < {"where": null}': where must not be null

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
    "view.patch('2', { other: 1 })": could not be read back
    "db.transact((t) => view.within(t).put('1', {}))": could not be read back
    "db.transact((t) => view.within(t).patch('1', { n: null }))": could not be read back
  cli: {}
  rest: {}
