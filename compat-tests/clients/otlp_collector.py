"""A minimal OTLP trace collector, built on the official protobuf definitions and gRPC server.

Prints its ports, and then each received span as a line of JSON.

usage: otlp_collector.py CERT KEY
"""

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import grpc
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as messages
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2_grpc as service


def print_spans(request):
    for resource in request.resource_spans:
        for span in (span for scope in resource.scope_spans for span in scope.spans):
            pairs = [*resource.resource.attributes, *span.attributes]
            line = {kv.key: getattr(kv.value, kv.value.WhichOneof("value")) for kv in pairs}
            line.update(
                name=span.name,
                trace=span.trace_id.hex(),
                id=span.span_id.hex(),
                parent=span.parent_span_id.hex(),
                start=span.start_time_unix_nano,
                end=span.end_time_unix_nano,
            )
            print(json.dumps(line), flush=True)


class Grpc(service.TraceServiceServicer):
    def Export(self, request, context):
        print_spans(request)
        return messages.ExportTraceServiceResponse()


class Http(BaseHTTPRequestHandler):
    """Closes the connection after each response."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if (self.path, self.headers["Content-Type"]) != ("/v1/traces", "application/x-protobuf"):
            return self.send_error(404)
        print_spans(messages.ExportTraceServiceRequest.FromString(body))
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()


cert, key = (Path(file).read_bytes() for file in sys.argv[1:])
server = grpc.server(ThreadPoolExecutor(1))
service.add_TraceServiceServicer_to_server(Grpc(), server)
plain = server.add_insecure_port("127.0.0.1:0")
secure = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(key, cert)]))
server.start()
http = ThreadingHTTPServer(("127.0.0.1", 0), Http)
print("ports", plain, secure, http.server_port, flush=True)
http.serve_forever()
