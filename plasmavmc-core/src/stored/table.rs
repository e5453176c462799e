//! Generates the code for everything in the table of stored data.

/// `Kind(Id) = Value, "before the id", "after it", in map;` or `in map.part` for one part of a larger whole.
macro_rules! stored {
    ($( $(#[$doc:meta])* $kind:ident($id:ty) = $value:ty, $before:literal, $after:literal,
        in $map:ident $(. $part:ident)?; )*) => {
        /// A typed key of the store.
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Key {
            $( $(#[$doc])* $kind($id), )*
        }

        /// A value with the id that its key has.
        #[allow(clippy::large_enum_variant, reason = "most writes are about VMs, whose records are the largest values")]
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum Entry {
            $( $kind($id, $value), )*
        }

        /// A value before and after a change; `None`: it was not there, or is no longer.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Changed<'a> {
            $( $kind(&'a $id, Option<&'a $value>, Option<&'a $value>), )*
        }

        impl std::fmt::Display for Key {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                match self {
                    $( Key::$kind(id) => write!(f, concat!($before, "{}", $after), id), )*
                }
            }
        }

        impl Key {
            /// How many kinds there are.
            pub const KINDS: usize = [$( stringify!($kind) ),*].len();

            fn read(text: &str) -> Option<Self> {
                $(
                    let id = text.strip_prefix($before).and_then(|rest| rest.strip_suffix($after));
                    if let Some(Ok(id)) = id.map(str::parse) {
                        return Some(Key::$kind(id));
                    }
                )*
                None
            }

            /// Reads the value that is stored under this key.
            pub fn decode(&self, bytes: &[u8]) -> Result<Entry, serde_json::Error> {
                match self {
                    $( Key::$kind(id) => serde_json::from_slice(bytes).map(|value| Entry::$kind(id.clone(), value)), )*
                }
            }
        }

        impl Entry {
            pub fn key(&self) -> Key {
                match self {
                    $( Entry::$kind(id, _) => Key::$kind(id.clone()), )*
                }
            }

            /// The bytes that are stored.
            pub fn encode(&self) -> Vec<u8> {
                let bytes = match self {
                    $( Entry::$kind(_, value) => serde_json::to_vec(value), )*
                };
                bytes.unwrap_or_else(|error| unreachable!("{} cannot be written as JSON: {error}", self.key()))
            }
        }

        impl<'a> Changed<'a> {
            /// Both sides of a change of this key.
            pub fn of(key: &'a Key, before: Option<&'a Entry>, after: Option<&'a Entry>) -> Self {
                match key {
                    $( Key::$kind(id) => {
                        let side = |entry: Option<&'a Entry>| match entry {
                            Some(Entry::$kind(_, value)) => Some(value),
                            _ => None,
                        };
                        Changed::$kind(id, side(before), side(after))
                    } )*
                }
            }
        }

        impl ClusterView {
            /// What is stored under a key, with its revision.
            pub fn get(&self, key: &Key) -> Option<Stored<Entry>> {
                match key {
                    $( Key::$kind(id) => {
                        let stored = self.$map.get(id) $( .and_then(|whole| whole.$part.as_ref()) )?;
                        stored.map(|stored| Stored::new(Entry::$kind(id.clone(), stored.value.clone()), stored.revision))
                    } )*
                }
            }

            /// The revision of what is stored under a key; 0: nothing is.
            pub fn revision_of(&self, key: &Key) -> u64 {
                match key {
                    $( Key::$kind(id) => {
                        let stored = self.$map.get(id) $( .and_then(|whole| whole.$part.as_ref()) )?;
                        stored.map_or(0, |stored| stored.revision)
                    } )*
                }
            }

            /// Puts a value into the view, and returns the previous one.
            pub fn put(&mut self, entry: Entry, revision: u64) -> Option<Entry> {
                match entry {
                    $( Entry::$kind(id, value) => {
                        let value = Some(Stored::new(value, revision));
                        let before = place!(self.$map $(. $part)?, &id, value);
                        before.map(|before| Entry::$kind(id, before.value))
                    } )*
                }
            }

            /// Removes the value of a key from the view, and returns it.
            pub fn remove(&mut self, key: &Key) -> Option<Entry> {
                match key {
                    $( Key::$kind(id) => {
                        let before = place!(self.$map $(. $part)?, id, None);
                        before.map(|before| Entry::$kind(id.clone(), before.value))
                    } )*
                }
            }
        }
    };
}

macro_rules! place {
    ($view:ident . $map:ident, $id:expr, $value:expr) => {
        insert_or_remove(&mut $view.$map, $id, $value)
    };
    ($view:ident . $map:ident . $part:ident, $id:expr, $value:expr) => {
        replace_part(&mut $view.$map, $id, |whole| &mut whole.$part, $value)
    };
}

pub(super) use {place, stored};
