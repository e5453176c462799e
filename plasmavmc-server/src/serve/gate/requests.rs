//! Receives requests within the account of their caller. A service gets only whole messages, and only those whose
//! decoded size has been charged: two bytes on the wire can become a kilobyte in memory.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, BodyDataStream, Bytes};
use futures::{StreamExt, stream};
use plasmavmc_api::ApiError;
use plasmavmc_api::accounts::Charge;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::Bill;
use crate::serve::methods::{MethodInfo, MethodTable};
use crate::serve::ports::MAX_ENVIRONMENT_BYTES;

/// For a request that is not a stream.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// In front of every gRPC message: whether it is compressed, and its length in four bytes.
const GRPC_HEADER_BYTES: usize = 5;
/// Received bytes are in a buffer here, and in one of the decoder.
const BUFFER_COPIES: usize = 2;
/// What a piece of a body takes besides its content.
const PIECE_BYTES: usize = 80;
const MAX_JSON_BYTES: usize = 4 << 20;

/// An extension of a call that was admitted.
#[derive(Debug, Clone)]
pub struct AdmittedCall {
    pub bill: Bill,
    pub method: MethodInfo,
    pub methods: Arc<MethodTable>,
}

/// Limits the body of a call. It has to be gRPC: gRPC-web is translated before.
pub fn limit_messages(mut request: http::Request<tonic::body::Body>) -> http::Request<tonic::body::Body> {
    let Some(call) = request.extensions_mut().remove::<AdmittedCall>() else {
        return request.map(|_| tonic::body::Body::empty());
    };
    request.map(|body| {
        let reader = MessageReader {
            parts: Body::new(body).into_data_stream(),
            unread: Bytes::new(),
            deadline: (!call.method.client_streaming).then(|| Instant::now() + RECEIVE_TIMEOUT),
            charged_bytes: 0,
            call,
        };
        let messages = stream::try_unfold(reader, |mut reader| async move {
            let message = reader.next_message().await?;
            Ok::<_, Status>(message.map(|message| (message, reader)))
        });
        tonic::body::Body::new(Body::from_stream(messages))
    })
}

struct MessageReader {
    call: AdmittedCall,
    parts: BodyDataStream,
    /// What is left of the last part.
    unread: Bytes,
    deadline: Option<Instant>,
    /// The cost of the largest message so far. The decoder keeps its buffer until the call ends.
    charged_bytes: usize,
}

impl MessageReader {
    /// The next message, with its header.
    async fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        let truncated = || Status::from(ApiError::invalid_field("request", "ends in the middle of a message"));
        let mut message = Vec::new();
        self.fill(&mut message, GRPC_HEADER_BYTES).await?;
        let length = match message[..] {
            [] => return Ok(None),
            [_, a, b, c, d] => usize::try_from(u32::from_be_bytes([a, b, c, d])).unwrap_or(usize::MAX),
            _ => return Err(truncated()),
        };
        if length > MAX_ENVIRONMENT_BYTES {
            let problem = format!("the request has {length} bytes, and the limit is {MAX_ENVIRONMENT_BYTES}");
            return Err(Status::out_of_range(problem));
        }
        // A buffer that grows would leave holes in the heap, and many would fill the account before one is complete.
        self.charge_up_to(BUFFER_COPIES * (GRPC_HEADER_BYTES + length))?;
        message.reserve_exact(length);
        self.fill(&mut message, GRPC_HEADER_BYTES + length).await?;
        if message.len() < GRPC_HEADER_BYTES + length {
            return Err(truncated());
        }
        let (input, limit) = (self.call.method.input, self.call.bill.account().limit());
        let shapes = self.call.methods.shapes();
        let decoded = shapes.decoded_bytes(input, &message[GRPC_HEADER_BYTES..], limit);
        let decoded = decoded.ok_or_else(|| ApiError::invalid_field("request", "is not a valid protobuf message"))?;
        self.charge_up_to(BUFFER_COPIES * message.len() + decoded)?;
        Ok(Some(Bytes::from(message)))
    }

    /// Receives until the message has this length, or the body ends.
    async fn fill(&mut self, message: &mut Vec<u8>, length: usize) -> Result<(), Status> {
        while message.len() < length {
            if self.unread.is_empty() {
                let part = match self.deadline {
                    Some(deadline) => timeout_at(deadline, self.parts.next())
                        .await
                        .map_err(|_| ApiError::RequestTimeout(RECEIVE_TIMEOUT))?,
                    None => self.parts.next().await,
                };
                let Some(part) = part else { break };
                self.unread = part.map_err(|error| Status::from_error(error.into()))?;
            }
            let count = self.unread.len().min(length - message.len());
            message.extend_from_slice(&self.unread.split_to(count));
        }
        Ok(())
    }

    /// The charge goes to the bill, because a service keeps a message after it has dropped the body.
    fn charge_up_to(&mut self, bytes: usize) -> Result<(), ApiError> {
        // The cost of the call covers a small message. Steps keep the bill short.
        let bytes = bytes - bytes % (16 << 10);
        if bytes > self.charged_bytes {
            self.call.bill.add(bytes - self.charged_bytes)?;
            self.charged_bytes = bytes;
        }
        Ok(())
    }
}

/// Receives a JSON body. The charge covers parsing it. The call that asks for it has the deadline.
pub async fn receive_json(body: Body, bill: &Bill) -> Result<(Vec<u8>, Charge), Status> {
    let mut charge = bill.account().charge(0)?;
    let mut parts = body.into_data_stream();
    // One buffer that grows would leave holes in the heap.
    let mut pieces: Vec<Vec<u8>> = Vec::new();
    let mut length = 0;
    while let Some(part) = parts.next().await {
        let part = part.map_err(|error| Status::from_error(error.into()))?;
        length += part.len();
        if length > MAX_JSON_BYTES {
            return Err(ApiError::invalid_field("body", "is larger than 4 MiB").into());
        }
        charge.raise_to(BUFFER_COPIES * length + PIECE_BYTES * pieces.len())?;
        pieces.push(part.to_vec());
    }
    let json = pieces.concat();
    charge.raise_to(BUFFER_COPIES * json.len() + parsed_json_bytes(&json))?;
    Ok((json, charge))
}

/// Estimates the memory of a JSON text as a tree of values, and as the message that is made from that.
fn parsed_json_bytes(json: &[u8]) -> usize {
    let mut bytes = json.len();
    let mut is_in_string = false;
    let mut rest = json.iter();
    while let Some(&byte) = rest.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' if is_in_string => {
                rest.next();
            }
            _ if is_in_string => {}
            b'{' => bytes += 1280,
            b'[' => bytes += 384,
            b',' | b':' => bytes += 192,
            _ => {}
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_count_and_punctuation_in_strings_does_not() {
        let extra = |json: &str| parsed_json_bytes(json.as_bytes()) - json.len();
        assert_eq!(extra(r#""{[,:\"{""#), 0);
        assert_eq!(extra(r#"["\\",{}]"#), extra("[0,{}]"));
        assert!(extra(&"{},".repeat(1000)) > 1 << 20);
    }
}
