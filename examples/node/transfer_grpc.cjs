// Moves 5 from one account to another, exactly once per ID. Usage: node transfer_grpc.cjs ID
const fs = require('node:fs');
const grpc = require('@grpc/grpc-js');
const loader = require('@grpc/proto-loader');
const { mayRetry } = require('./retry.cjs');

const { KRITA_ADDRESS, KRITA_TOKEN, KRITA_PROTOS } = process.env;
const definition = loader.loadSync('krita/v1/service.proto', { includeDirs: [KRITA_PROTOS] });
const tls = grpc.credentials.createSsl(fs.readFileSync(process.env.NODE_EXTRA_CA_CERTS));
const krita = new (grpc.loadPackageDefinition(definition).krita.v1.Krita)(KRITA_ADDRESS, tls);
const metadata = new grpc.Metadata();
metadata.set('token', KRITA_TOKEN);
metadata.set('idempotency-key', process.argv[2]);
const operations = [
  { add: { key: Buffer.from('account/ann'), delta: -5, atLeast: 0 } },
  { add: { key: Buffer.from('account/bob'), delta: 5 } },
];

function transfer(attempt) {
  krita.Batch({ atomic: true, operations }, metadata, { deadline: Date.now() + 10_000 }, (error) => {
    if (!error) return krita.close();
    if (attempt === 10 || !mayRetry(error)) throw error;
    console.error(error.message);
    setTimeout(transfer, 1000, attempt + 1);
  });
}
transfer(1);
