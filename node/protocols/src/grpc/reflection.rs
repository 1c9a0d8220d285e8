//! gRPC server reflection: lists the services and describes their messages, from the descriptors of the published
//! `.proto` files. It needs no token, because those files are public.

use bytes::Bytes;
use krita_net::http::{BodySender, OutgoingBody, Response};
use krita_node_failure::Failure;
use krita_proto::GRPC_DESCRIPTORS;
use krita_proto::grpc_reflection::server_reflection_request::MessageRequest;
use krita_proto::grpc_reflection::server_reflection_response::MessageResponse;
use krita_proto::grpc_reflection::{
    ErrorResponse, FileDescriptorResponse, ListServiceResponse, ServerReflectionRequest,
    ServerReflectionResponse, ServiceResponse,
};
use krita_runtime::{Runtime, TaskClass};
use prost::Message as _;

use super::framing::{Messages, frame};
use super::status::Status;
use super::{Call, RequestBody, with_body};

/// The maximum size of one request.
const REQUEST_BYTES_MAX: usize = 4 * 1024;

/// The maximum number of requests on one stream.
const REQUESTS_MAX: usize = 1_000;

/// Responds to each request of the stream in turn.
pub(super) fn serve(call: Call, body: &mut RequestBody) -> Result<Response<OutgoingBody>, Status> {
    let (sender, outgoing) = OutgoingBody::channel();
    let runtime = call.gateway.runtime().clone();
    let messages = Messages::new(call.encoding, body.take().expect("a call reads its body once"));
    call.gateway.runtime().spawn(TaskClass::Foreground, "grpc-reflection", async move {
        serve_stream(&runtime, messages, sender).await;
    });
    Ok(with_body(outgoing))
}

async fn serve_stream(runtime: &Runtime, mut messages: Messages, mut sender: BodySender) {
    let files = match Files::read() {
        Ok(files) => files,
        Err(failure) => return sender.finish(Some(Status::from(failure).trailers())),
    };
    for _ in 0..REQUESTS_MAX {
        let request = match messages.next(runtime, REQUEST_BYTES_MAX).await {
            Ok(Some(request)) => request,
            Ok(None) => return sender.finish(Some(Status::ok_trailers())),
            Err(status) => return sender.finish(Some(status.trailers())),
        };
        let request = match ServerReflectionRequest::decode(request) {
            Ok(request) => request,
            Err(error) => {
                let failure = Failure::invalid(format!("cannot decode the request: {error}"));
                return sender.finish(Some(Status::from(failure).trailers()));
            }
        };
        if sender.send(frame(&files.respond(request))).await.is_err() {
            return;
        }
    }
    let failure = Failure::at_limit("too many reflection requests on this stream: open a new one");
    sender.finish(Some(Status::from(failure).trailers()));
}

/// The compiled descriptor of one file, and the names that it declares.
struct File {
    encoded: Bytes,
    descriptor: FileDescriptor,
    symbols: Vec<String>,
}

/// All files, each after its imports.
struct Files(Vec<File>);

impl Files {
    fn read() -> Result<Self, Failure> {
        let internal = |error| {
            Failure::new(
                krita_proto::error::ErrorCode::Internal,
                format!("cannot load the service descriptors: {error}"),
            )
        };
        let set = FileSet::decode(GRPC_DESCRIPTORS).map_err(internal)?;
        let read = |encoded: Bytes| {
            let descriptor = FileDescriptor::decode(encoded.clone())?;
            let symbols = descriptor.symbols();
            Ok(File { encoded, descriptor, symbols })
        };
        set.file.into_iter().map(read).collect::<Result<_, _>>().map(Self).map_err(internal)
    }

    fn respond(&self, request: ServerReflectionRequest) -> ServerReflectionResponse {
        let found = match &request.message_request {
            Some(MessageRequest::FileByFilename(name)) => self.file(|file| file.descriptor.name == *name),
            Some(MessageRequest::FileContainingSymbol(symbol)) => {
                self.file(|file| file.symbols.contains(symbol))
            }
            Some(MessageRequest::ListServices(_)) => Some(self.services()),
            // Krita's files declare no extensions.
            Some(
                MessageRequest::FileContainingExtension(_) | MessageRequest::AllExtensionNumbersOfType(_),
            )
            | None => None,
        };
        let response = found.unwrap_or_else(|| {
            let status = Status::not_found("file or symbol not found");
            MessageResponse::ErrorResponse(ErrorResponse {
                error_code: i32::from(status.code()),
                error_message: status.message().to_owned(),
            })
        });
        ServerReflectionResponse {
            valid_host: request.host.clone(),
            original_request: Some(request),
            message_response: Some(response),
        }
    }

    /// Returns the first matching file, followed by its transitive imports.
    fn file(&self, matches: impl Fn(&File) -> bool) -> Option<MessageResponse> {
        let mut files = vec![self.0.iter().find(|file| matches(file))?];
        let mut visited = 0;
        while let Some(file) = files.get(visited).copied() {
            visited += 1;
            for name in &file.descriptor.dependency {
                if !files.iter().any(|known| known.descriptor.name == *name) {
                    files.extend(self.0.iter().find(|file| file.descriptor.name == *name));
                }
            }
        }
        let file_descriptor_proto = files.into_iter().map(|file| file.encoded.clone()).collect();
        Some(MessageResponse::FileDescriptorResponse(FileDescriptorResponse { file_descriptor_proto }))
    }

    fn services(&self) -> MessageResponse {
        let names = self.0.iter().flat_map(|file| {
            file.descriptor.service.iter().map(|service| file.descriptor.full_name(&service.name))
        });
        let mut names: Vec<String> = names.collect();
        names.sort();
        let service = names.into_iter().map(|name| ServiceResponse { name }).collect();
        MessageResponse::ListServicesResponse(ListServiceResponse { service })
    }
}

/// google.protobuf.FileDescriptorSet, with its files still encoded.
#[derive(Clone, PartialEq, prost::Message)]
struct FileSet {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    file: Vec<Bytes>,
}

/// The fields of google.protobuf.FileDescriptorProto that reflection needs.
#[derive(Clone, PartialEq, prost::Message)]
struct FileDescriptor {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    package: String,
    #[prost(string, repeated, tag = "3")]
    dependency: Vec<String>,
    #[prost(message, repeated, tag = "4")]
    message_type: Vec<MessageDescriptor>,
    #[prost(message, repeated, tag = "5")]
    enum_type: Vec<Named>,
    #[prost(message, repeated, tag = "6")]
    service: Vec<ServiceDescriptor>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct MessageDescriptor {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "3")]
    nested_type: Vec<MessageDescriptor>,
    #[prost(message, repeated, tag = "4")]
    enum_type: Vec<Named>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct ServiceDescriptor {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    method: Vec<Named>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Named {
    #[prost(string, tag = "1")]
    name: String,
}

impl FileDescriptor {
    fn full_name(&self, name: &str) -> String {
        format!("{}.{name}", self.package)
    }

    fn symbols(&self) -> Vec<String> {
        let mut symbols = Vec::new();
        for message in &self.message_type {
            message.push_symbols(&self.package, &mut symbols);
        }
        symbols.extend(self.enum_type.iter().map(|named| self.full_name(&named.name)));
        for service in &self.service {
            let name = self.full_name(&service.name);
            symbols.extend(service.method.iter().map(|method| format!("{name}.{}", method.name)));
            symbols.push(name);
        }
        symbols
    }
}

impl MessageDescriptor {
    fn push_symbols(&self, parent: &str, symbols: &mut Vec<String>) {
        let name = format!("{parent}.{}", self.name);
        for nested in &self.nested_type {
            nested.push_symbols(&name, symbols);
        }
        symbols.extend(self.enum_type.iter().map(|named| format!("{name}.{}", named.name)));
        symbols.push(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn respond_to(message: MessageRequest) -> MessageResponse {
        let request = ServerReflectionRequest { host: String::new(), message_request: Some(message) };
        Files::read().unwrap().respond(request).message_response.unwrap()
    }

    fn names(response: MessageResponse) -> Vec<String> {
        match response {
            MessageResponse::FileDescriptorResponse(files) => {
                let decoded = files.file_descriptor_proto.into_iter().map(FileDescriptor::decode);
                decoded.map(|file| file.unwrap().name).collect()
            }
            MessageResponse::ListServicesResponse(list) => {
                list.service.into_iter().map(|it| it.name).collect()
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn reflection_lists_the_services_and_returns_their_proto_files() {
        let services = names(respond_to(MessageRequest::ListServices(String::new())));
        let expected = [
            "grpc.health.v1.Health",
            "grpc.reflection.v1.ServerReflection",
            "grpc.reflection.v1alpha.ServerReflection",
            "krita.v1.Krita",
        ];
        assert_eq!(services, expected);
        for name in expected {
            assert!(!names(respond_to(MessageRequest::FileContainingSymbol(name.to_owned()))).is_empty());
        }
        let files = names(respond_to(MessageRequest::FileContainingSymbol("krita.v1.Krita.Put".to_owned())));
        assert_eq!(files, ["krita/v1/service.proto", "krita/v1/data.proto"]);
        let files = names(respond_to(MessageRequest::FileByFilename("krita/v1/data.proto".to_owned())));
        assert_eq!(files, ["krita/v1/data.proto"]);
        let status = "grpc.health.v1.HealthCheckResponse.ServingStatus".to_owned();
        assert_eq!(
            names(respond_to(MessageRequest::FileContainingSymbol(status))),
            ["grpc/health/v1/health.proto"]
        );
    }

    #[test]
    fn reflection_returns_the_error_detail_types_with_their_imports() {
        let files = |symbol: &str| names(respond_to(MessageRequest::FileContainingSymbol(symbol.to_owned())));
        assert_eq!(files("google.rpc.Status"), ["google/rpc/status.proto", "google/protobuf/any.proto"]);
        for symbol in ["google.rpc.ErrorInfo", "google.rpc.RetryInfo"] {
            assert_eq!(files(symbol), ["google/rpc/error_details.proto", "google/protobuf/duration.proto"]);
        }
    }

    #[test]
    fn unpublished_symbols_are_not_found() {
        for message in [
            MessageRequest::FileContainingSymbol("krita.v1.RaftBurst".to_owned()),
            MessageRequest::FileByFilename("krita/v1/peer.proto".to_owned()),
            MessageRequest::AllExtensionNumbersOfType("krita.v1.Put".to_owned()),
        ] {
            let response = respond_to(message);
            assert!(
                matches!(&response, MessageResponse::ErrorResponse(error) if error.error_code == 5),
                "{response:?}"
            );
        }
    }
}
