# The examples in the previous release's manual that no longer work. The tests replace `old` with `new`, which is the
# upgrade step in the changelog, and then run the page. All other examples run as they were released.

- page: docs/develop/data_model.md
  reason: A batch with a failed operation raises, so that no caller overlooks the failure.
  old: |2
        results = client.batch([Put('color', 'blue'), Get('capital:Peru'), Delete('capital:Italy', if_value='Milan')])
        print([result.ok for result in results])
  new: |2
        from kritaclient import ManyFailed
        try:
            client.batch([Put('color', 'blue'), Get('capital:Peru'), Delete('capital:Italy', if_value='Milan')])
        except ManyFailed as failure:
            print([not isinstance(result, Exception) for result in failure.results])

- page: docs/develop/recipes.md
  reason: A patch creates a key only on request, so that it revives no expired or deleted key.
  old: "t.patch(f'user/{user}', {'email': email})"
  new: "t.patch(f'user/{user}', {'email': email}, create=True)"

- page: tests/examples.md
  reason: A patch creates a key only on request, also over gRPC.
  old: krita.Patch(service_pb2.KeyPatch(key=b'freight/1',
  new: krita.PatchExtended(service_pb2.KeyPatchExtended(create=True, key=b'freight/1',

- page: tests/examples.md
  reason: A range delete needs a cursor, so that a late attempt deletes no later key.
  old: |
    $ k -X DELETE "https://localhost:8080/v1/range?prefix=visit/"
  new: |
    $ cursor=$(k -X DELETE "https://localhost:8080/v1/range?prefix=visit/" | grep -o '"cursor":"[^"]*' | cut -d'"' -f4)
    $ k -X DELETE "https://localhost:8080/v1/range?prefix=visit/&cursor=$cursor"

- page: docs/operate/security.md
  reason: An empty prefix is an error, so that an unset variable does not grant all keys.
  old: "reports --read= --monitor"
  new: "reports --read=:all: --monitor"
