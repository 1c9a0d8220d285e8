// Prints every account, and then each change. It resumes without a gap after a lost connection.
const fs = require('node:fs');
const grpc = require('@grpc/grpc-js');
const loader = require('@grpc/proto-loader');
const { mayRetry } = require('./retry.cjs');

const { KRITA_ADDRESS, KRITA_TOKEN, KRITA_PROTOS } = process.env;
const definition = loader.loadSync('krita/v1/service.proto', { includeDirs: [KRITA_PROTOS], defaults: true });
const tls = grpc.credentials.createSsl(fs.readFileSync(process.env.NODE_EXTRA_CA_CERTS));
const krita = new (grpc.loadPackageDefinition(definition).krita.v1.Krita)(KRITA_ADDRESS, tls);
const metadata = new grpc.Metadata();
metadata.set('token', KRITA_TOKEN);

function watch(from) {
  const stream = krita.Watch({ start: Buffer.from('account/'), end: Buffer.from('account0'), ...from }, metadata);
  stream.on('data', ({ changes, cursor }) => {
    for (const { key, value } of changes) console.log(`${key} ${value}`);
    from = { cursor };
  });
  stream.on('error', (error) => {
    if (!mayRetry(error)) throw error;
    console.error(error.message);
    setTimeout(watch, 1000, from);
  });
}
watch({ initial: true });
