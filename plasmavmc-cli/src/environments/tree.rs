//! Reads YAML and JSON into a tree in which every value knows its file and line. Aliases and merge keys (`<<`) are
//! resolved, and `!file` is replaced by the text of the file.
//!
//! Must never: copy or nest values without a limit, because files come from others, too.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use saphyr_parser::{Event, Parser, ScalarStyle, Tag};

use crate::fields::{Node, kind};

/// Far more than any file needs that describes VMs.
const DEEPEST: usize = 50;
const MOST_VALUES: usize = 200_000;
/// The longest text that can be a number.
const LONGEST_NUMBER: usize = 40;

/// Where something is written.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub file: Arc<str>,
    pub line: usize,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file, self.line)
    }
}

/// What is wrong with a file, and where.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mistake {
    pub at: Place,
    /// The path of the field. Empty: it is about the whole file.
    pub field: String,
    pub problem: String,
}

impl fmt::Display for Mistake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let space = if self.field.is_empty() { "" } else { " " };
        write!(f, "{}: {}{space}{}", self.at, self.field, self.problem)
    }
}

#[derive(Debug, Clone)]
pub struct Tree {
    pub at: Place,
    pub value: Value,
}

#[derive(Debug, Clone)]
pub enum Value {
    /// A text, a number, true, false or nothing.
    Leaf(Node),
    List(Vec<Tree>),
    Group(Vec<Entry>),
}

#[derive(Debug, Clone)]
pub struct Entry {
    pub name: String,
    pub at: Place,
    pub tree: Tree,
}

impl Tree {
    pub fn is_null(&self) -> bool {
        matches!(self.value, Value::Leaf(Node::Null))
    }

    /// Whether it says as much as if it were left out.
    pub fn is_empty(&self) -> bool {
        match &self.value {
            Value::Leaf(Node::String(text)) => text.is_empty(),
            Value::Leaf(node) => matches!(node, Node::Null) || node.as_u64() == Some(0),
            Value::List(items) => items.is_empty(),
            Value::Group(entries) => entries.is_empty(),
        }
    }

    pub fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Leaf(Node::String(text)) => Some(text),
            _ => None,
        }
    }

    /// The value of a field, if this is a group that has it.
    pub fn get(&self, name: &str) -> Option<&Tree> {
        match &self.value {
            Value::Group(entries) => entries.iter().find(|entry| entry.name == name).map(|entry| &entry.tree),
            _ => None,
        }
    }

    /// What it is, for messages.
    pub fn kind(&self) -> String {
        match &self.value {
            Value::Leaf(node) => kind(node),
            Value::List(_) => "a list".to_owned(),
            Value::Group(_) => "a group of fields".to_owned(),
        }
    }

    fn size(&self) -> usize {
        match &self.value {
            Value::Leaf(_) => 1,
            Value::List(items) => 1 + items.iter().map(Tree::size).sum::<usize>(),
            Value::Group(entries) => 1 + entries.iter().map(|entry| entry.tree.size()).sum::<usize>(),
        }
    }
}

/// Reads all documents of a file. `included` returns the text of a file that is named with `!file`.
pub fn parse(
    file: &Arc<str>,
    text: &str,
    included: &dyn Fn(&str) -> Result<String, String>,
) -> Result<Vec<Tree>, Vec<Mistake>> {
    let mut builder = Builder {
        file,
        included,
        open: Vec::new(),
        anchors: BTreeMap::new(),
        documents: Vec::new(),
        mistakes: Vec::new(),
        count: 0,
    };
    let mut parser = Parser::new_from_str(text);
    while let Some(next) = parser.next_event() {
        match next {
            Ok((event, span)) => builder.take(event, span.start.line()),
            Err(error) => {
                let problem = format!("invalid YAML: {}", error.info());
                builder.mistake(error.marker().line(), problem);
                break;
            }
        }
        if builder.open.len() > DEEPEST || builder.count > MOST_VALUES {
            let line = builder.open.last().map_or(1, |open| open.at.line);
            builder.mistake(line, "the file is too large or too deeply nested".to_owned());
            break;
        }
    }
    match builder.mistakes.is_empty() {
        true => Ok(builder.documents),
        false => Err(builder.mistakes),
    }
}

/// A list or group whose end has not been read yet.
struct Open {
    at: Place,
    anchor: usize,
    content: Content,
}

enum Content {
    List(Vec<Tree>),
    Group {
        entries: Vec<Entry>,
        /// The name whose value comes next.
        name: Option<(String, Place)>,
        /// The values of merge keys.
        merged: Vec<Tree>,
    },
}

struct Builder<'a> {
    file: &'a Arc<str>,
    included: &'a dyn Fn(&str) -> Result<String, String>,
    open: Vec<Open>,
    anchors: BTreeMap<usize, Tree>,
    documents: Vec<Tree>,
    mistakes: Vec<Mistake>,
    count: usize,
}

impl Builder<'_> {
    fn place(&self, line: usize) -> Place {
        Place {
            file: Arc::clone(self.file),
            line: line.max(1),
        }
    }

    fn mistake(&mut self, line: usize, problem: String) {
        let at = self.place(line);
        self.mistakes.push(Mistake {
            at,
            field: String::new(),
            problem,
        });
    }

    fn take(&mut self, event: Event<'_>, line: usize) {
        self.count += 1;
        match event {
            Event::Scalar(text, style, anchor, tag) => {
                let node = self.scalar(&text, style, tag.as_deref(), line);
                let at = self.place(line);
                let value = Value::Leaf(node);
                self.put(Tree { at, value }, anchor);
            }
            Event::SequenceStart(anchor, tag) => {
                self.refuse_tag(tag.as_deref(), line);
                self.begin(line, anchor, Content::List(Vec::new()));
            }
            Event::MappingStart(anchor, tag) => {
                self.refuse_tag(tag.as_deref(), line);
                let content = Content::Group {
                    entries: Vec::new(),
                    name: None,
                    merged: Vec::new(),
                };
                self.begin(line, anchor, content);
            }
            Event::SequenceEnd | Event::MappingEnd => self.end(),
            Event::Alias(anchor) => match self.anchors.get(&anchor).cloned() {
                Some(tree) => {
                    self.count += tree.size();
                    self.put(tree, 0);
                }
                None => self.mistake(
                    line,
                    "recursive alias: it is inside the value that it refers to".to_owned(),
                ),
            },
            Event::Nothing | Event::StreamStart | Event::StreamEnd | Event::DocumentStart(_) | Event::DocumentEnd => {}
        }
    }

    fn scalar(&mut self, text: &str, style: ScalarStyle, tag: Option<&Tag>, line: usize) -> Node {
        match tag {
            Some(tag) if tag.handle == "!" && tag.suffix == "file" => match (self.included)(text) {
                Ok(content) => return Node::String(content),
                Err(problem) => self.mistake(line, problem),
            },
            Some(tag) if tag.is_yaml_core_schema() && tag.suffix == "str" => return Node::String(text.to_owned()),
            _ => self.refuse_tag(tag, line),
        }
        match style {
            ScalarStyle::Plain => plain(text),
            _ => Node::String(text.to_owned()),
        }
    }

    fn refuse_tag(&mut self, tag: Option<&Tag>, line: usize) {
        if let Some(tag) = tag.filter(|tag| !tag.is_yaml_core_schema()) {
            self.mistake(line, format!("unknown tag {tag}; only !file FILE is supported"));
        }
    }

    fn begin(&mut self, line: usize, anchor: usize, content: Content) {
        let at = self.place(line);
        self.open.push(Open { at, anchor, content });
    }

    fn end(&mut self) {
        let Some(Open { at, anchor, content }) = self.open.pop() else {
            return;
        };
        let value = match content {
            Content::List(items) => Value::List(items),
            Content::Group { entries, merged, .. } => Value::Group(self.with_merged(entries, merged)),
        };
        self.put(Tree { at, value }, anchor);
    }

    /// Adds the entries of the groups that `<<` names, unless the group has its own.
    fn with_merged(&mut self, mut entries: Vec<Entry>, merged: Vec<Tree>) -> Vec<Entry> {
        let mut groups = Vec::new();
        for tree in merged {
            match tree.value {
                Value::List(items) => groups.extend(items),
                _ => groups.push(tree),
            }
        }
        for group in groups {
            let Value::Group(others) = group.value else {
                self.mistake(
                    group.at.line,
                    "<< requires a group of fields, such as <<: *common".to_owned(),
                );
                continue;
            };
            for other in others {
                if !entries.iter().any(|entry| entry.name == other.name) {
                    entries.push(other);
                }
            }
        }
        entries
    }

    /// Puts a complete value where it belongs: it can be the name of the next field.
    fn put(&mut self, tree: Tree, anchor: usize) {
        if anchor > 0 {
            self.anchors.insert(anchor, tree.clone());
        }
        let problem = match self.open.last_mut().map(|open| &mut open.content) {
            None => {
                self.documents.push(tree);
                return;
            }
            Some(Content::List(items)) => {
                items.push(tree);
                return;
            }
            Some(Content::Group { entries, name, merged }) => match name.take() {
                None => match name_of(&tree) {
                    Some(text) => {
                        *name = Some((text, tree.at));
                        return;
                    }
                    None => {
                        *name = Some((String::new(), tree.at.clone()));
                        (tree.at.line, format!("{} is not a valid field name", tree.kind()))
                    }
                },
                Some((name, _)) if name == "<<" => {
                    merged.push(tree);
                    return;
                }
                Some((name, at)) => match entries.iter().find(|entry| entry.name == name) {
                    Some(first) => (
                        at.line,
                        format!("{name} is specified twice, first on line {}", first.at.line),
                    ),
                    None => {
                        entries.push(Entry { name, at, tree });
                        return;
                    }
                },
            },
        };
        self.mistake(problem.0, problem.1);
    }
}

fn name_of(tree: &Tree) -> Option<String> {
    match &tree.value {
        Value::Leaf(Node::String(text)) => Some(text.clone()),
        // A name that consists of digits.
        Value::Leaf(node @ (Node::Number(_) | Node::Bool(_))) => Some(kind(node)),
        _ => None,
    }
}

/// Text without quotes can be a number, true, false or nothing, as in every other file that this program reads.
fn plain(text: &str) -> Node {
    if text.is_empty() {
        return Node::Null;
    }
    let read = match text.len() <= LONGEST_NUMBER {
        true => serde_yaml_ng::from_str::<Node>(text).ok(),
        false => None,
    };
    match read {
        Some(node @ (Node::Null | Node::Bool(_) | Node::Number(_))) => node,
        _ => Node::String(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(tree: &Tree) -> String {
        match &tree.value {
            Value::Leaf(node) => format!("{}@{}", kind(node), tree.at.line),
            Value::List(items) => format!("[{}]", items.iter().map(shown).collect::<Vec<_>>().join(" ")),
            Value::Group(entries) => {
                let entries = entries
                    .iter()
                    .map(|entry| format!("{}:{}", entry.name, shown(&entry.tree)));
                format!("{{{}}}", entries.collect::<Vec<_>>().join(" "))
            }
        }
    }

    fn check(text: &str) -> String {
        let included = |name: &str| match name {
            "x.sh" => Ok("echo".to_owned()),
            _ => Err(format!("there is no {name}")),
        };
        match parse(&Arc::from("a.yaml"), text, &included) {
            Ok(documents) => documents.iter().map(shown).collect::<Vec<_>>().join(" --- "),
            Err(mistakes) => mistakes.iter().map(ToString::to_string).collect::<Vec<_>>().join(" | "),
        }
    }

    #[test]
    fn values_know_their_lines() {
        let table = [
            ("a: 1\nb:\n- x\n- 'y'\n", "{a:1@1 b:[\"x\"@3 \"y\"@4]}"),
            ("{\n\"a\": 1,\n\"b\": {\"c\": true}\n}", "{a:1@2 b:{c:true@3}}"),
            ("a: '1'\n---\nb: !file x.sh\n", "{a:\"1\"@1} --- {b:\"echo\"@3}"),
            ("a: &x {b: 1}\nc: *x\n", "{a:{b:1@1} c:{b:1@1}}"),
            (
                "a: &x {b: 1, c: 2}\nd:\n  <<: *x\n  b: 3\n",
                "{a:{b:1@1 c:2@1} d:{b:3@4 c:2@1}}",
            ),
            ("80: on\ntrue: 10.0.0.1\n", "{80:\"on\"@1 true:\"10.0.0.1\"@2}"),
        ];
        for (text, expected) in table {
            assert_eq!(check(text), expected, "{text}");
        }
    }

    #[test]
    fn what_is_no_yaml_is_told_with_its_line() {
        let table = [
            ("a: 1\nb: [\n", "invalid YAML"),
            ("a: 1\nb: 2\na: 3\n", "a.yaml:3: a is specified twice, first on line 1"),
            ("a: 1\nb: !env HOME\n", "a.yaml:2: unknown tag !env; only !file FILE"),
            ("a: 1\nb: !file y.sh\n", "a.yaml:2: there is no y.sh"),
            (
                "a: &x 1\nb:\n  <<: *x\n",
                "<< requires a group of fields, such as <<: *common",
            ),
            ("[a]: 1\n", "a.yaml:1: a list is not a valid field name"),
        ];
        for (text, says) in table {
            let mistakes = check(text);
            assert!(mistakes.contains(says), "{text}: {mistakes}");
        }
    }

    #[test]
    fn a_file_that_unfolds_without_end_is_refused() {
        let lines = (1..30).map(|n| format!("a{n}: &a{n} [*a{0}, *a{0}, *a{0}]\n", n - 1));
        let text = format!("a0: &a0 x\n{}", lines.collect::<String>());
        let nested = format!("{}{}", "[".repeat(60), "]".repeat(60));
        for text in [text, nested] {
            assert!(check(&text).contains("the file is too large or too deeply nested"));
        }
    }
}
