"""An OTLP/HTTP receiver on the official protobuf definitions. It prints its port, and then each span as a line of JSON.

It requires the header `x-key: a b`, and answers the first export with 503, which the sender must retry.
"""

import json
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Lock

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span, Status

first_export = Lock()
printing = Lock()


def described(span, resource):
    attributes = [*resource.attributes, *span.attributes]
    return {
        "trace": span.trace_id.hex(),
        "id": span.span_id.hex(),
        "parent": span.parent_span_id.hex(),
        "state": span.trace_state,
        "name": span.name,
        "kind": Span.SpanKind.Name(span.kind),
        "status": Status.StatusCode.Name(span.status.code),
        "start": span.start_time_unix_nano,
        "end": span.end_time_unix_nano,
        **{item.key: getattr(item.value, item.value.WhichOneof("value")) for item in attributes},
    }


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        request = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["content-length"])))
        size = request.ByteSize()
        request.DiscardUnknownFields()
        assert request.ByteSize() == size, "the request has fields that OTLP does not define"
        assert self.path == "/v1/traces" and self.headers["content-type"] == "application/x-protobuf"
        assert self.headers["x-key"] == "a b"
        is_accepted = not first_export.acquire(blocking=False)
        for batch in request.resource_spans if is_accepted else []:
            lines = [json.dumps(described(span, batch.resource)) for scope in batch.scope_spans for span in scope.spans]
            with printing:
                print("\n".join(lines), flush=True)
        self.send_response_only(200 if is_accepted else 503)
        self.send_header("content-length", "0")
        self.end_headers()


server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
print(server.server_port, flush=True)
server.serve_forever()
