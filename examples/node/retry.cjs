// Reads the field `retry` from an error's details, which grpc-js does not decode.
const { root } = require('protobufjs').parse(`syntax = "proto3";
  message Status { repeated Any details = 3; }
  message Any { string type_url = 1; bytes value = 2; }
  message ErrorInfo { map<string, string> metadata = 3; }`);

// A status without details is a timeout or a broken connection. An idempotency key makes its retry safe.
exports.mayRetry = (error) => {
  const [status] = error.metadata.get('grpc-status-details-bin');
  const details = status ? root.lookupType('Status').decode(status).details : [];
  const info = details.find(({ typeUrl }) => typeUrl.endsWith('/google.rpc.ErrorInfo'));
  return !info || root.lookupType('ErrorInfo').decode(info.value).metadata.retry === 'true';
};
