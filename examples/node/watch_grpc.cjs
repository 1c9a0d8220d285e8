// Prints every account, and then each change. It resumes without a gap after a lost connection.
const grpc = require('@grpc/grpc-js');
const loader = require('@grpc/proto-loader');

const { KRITA_ADDRESS, KRITA_TOKEN, KRITA_PROTOS } = process.env;
const definition = loader.loadSync('krita/v1/service.proto', { includeDirs: [KRITA_PROTOS], defaults: true });
const krita = new (grpc.loadPackageDefinition(definition).krita.v1.Krita)(KRITA_ADDRESS, grpc.credentials.createSsl());
const metadata = new grpc.Metadata();
metadata.set('token', KRITA_TOKEN);
const RETRY = ['UNAVAILABLE', 'DEADLINE_EXCEEDED', 'RESOURCE_EXHAUSTED'];

function watch(from) {
  const stream = krita.Watch({ start: Buffer.from('account/'), end: Buffer.from('account0'), ...from }, metadata);
  stream.on('data', ({ changes, cursor }) => {
    for (const { key, value } of changes) console.log(`${key} ${value}`);
    from = { cursor };
  });
  stream.on('error', (error) => {
    if (!RETRY.includes(grpc.status[error.code])) throw error;
    setTimeout(watch, 1000, from);
  });
}
watch({ initial: true });
