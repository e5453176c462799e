//! A REST server for the directory of a repository, whose answers a test can change.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use rustic_core::Id;
use serde_json::json;

use crate::storage::{Directory, Extent, FileKind, Listing};

/// An honest answer. `None` is sent as "404 Not Found".
pub enum Answer {
    Listing(FileKind, Option<Listing>),
    /// With the offset of a part.
    Content(Id, Option<u64>, Option<Vec<u8>>),
}

/// Returns its address. It runs as long as the test.
pub fn start(directory: Directory, change: impl Fn(&mut Answer) + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("rest:http://{}/", listener.local_addr().unwrap());
    let accept = move || {
        for stream in listener.incoming() {
            serve(stream.unwrap(), &directory, &change);
        }
    };
    std::thread::Builder::new()
        .name("server".to_owned())
        .spawn(accept)
        .unwrap();
    url
}

struct Request {
    method: String,
    kind: FileKind,
    /// `None`: the directory is meant.
    id: Option<Id>,
    part: Option<Extent>,
    body: Vec<u8>,
}

fn read_request(stream: &TcpStream) -> Request {
    use FileKind::{Config, Index, Key, Lock, Pack, Snapshot};
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map(Result::unwrap);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
    let header = |name| head.iter().find_map(|line| line.strip_prefix::<&str>(name));
    let words = Vec::from_iter(head[0].split(' '));
    let path = Vec::from_iter(words[1].split('/'));
    let mut kinds = [Config, Key, Lock, Snapshot, Index, Pack].into_iter();
    let kind = kinds.find(|kind| kind.directory() == path[1]).unwrap();
    let part = header("range: bytes=").map(|range| {
        let (first, last) = range.split_once('-').unwrap();
        let offset: u64 = first.parse().unwrap();
        let length = last.parse::<u64>().unwrap() + 1 - offset;
        Extent {
            offset,
            length: length.try_into().unwrap(),
        }
    });
    let mut body = vec![0; header("content-length: ").map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body).unwrap();
    Request {
        method: words[0].to_owned(),
        kind,
        id: path.get(2).map_or(Some(Id::default()), |name| name.parse().ok()),
        part,
        body,
    }
}

fn serve(mut stream: TcpStream, directory: &Directory, change: impl Fn(&mut Answer)) {
    let request = read_request(&stream);
    let kind = request.kind;
    let mut answer = match (request.method.as_str(), request.id) {
        (_, None) => Answer::Listing(kind, Some(directory.list(kind).unwrap())),
        ("POST", Some(id)) => {
            directory.write(kind, &id, &request.body).unwrap();
            Answer::Content(id, None, Some(Vec::new()))
        }
        ("DELETE", Some(id)) => {
            directory.remove(kind, &id).unwrap();
            Answer::Content(id, None, Some(Vec::new()))
        }
        (_, Some(id)) => {
            let content = directory.read(kind, &id, request.part).unwrap();
            Answer::Content(id, request.part.map(|part| part.offset), content)
        }
    };
    change(&mut answer);
    let body = match answer {
        Answer::Content(_, _, content) => content,
        Answer::Listing(_, listing) => listing.map(|listing| {
            let files = listing.iter().map(|(id, size)| json!({"name": id, "size": size}));
            serde_json::to_vec(&Vec::from_iter(files)).unwrap()
        }),
    };
    let status = if body.is_some() { "200 OK" } else { "404 Not Found" };
    let body = body.unwrap_or_default();
    let length = body.len();
    let head = format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n");
    stream.write_all(&[head.as_bytes(), &body].concat()).unwrap();
}
