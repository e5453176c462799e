//! A digest of everything that a guest is made of. It is the key of the cache.
//!
//! The digest covers what this tree controls (scripts, lists, the builder's own source), not the versions of the
//! packages. So a cached guest stays valid when the mirror changes, and the same command works offline.

use sha2::{Digest, Sha256};

pub struct Recipe {
    digest: Sha256,
}

impl Recipe {
    pub fn new(name: &str) -> Self {
        let mut recipe = Self { digest: Sha256::new() };
        recipe.add_input("guest", name);
        recipe.add_input("architecture", std::env::consts::ARCH);
        recipe
    }

    /// The digest includes lengths, so that two different lists of ingredients never give the same bytes.
    pub fn add_input(&mut self, name: &str, content: &str) {
        for part in [name, content] {
            self.digest.update((part.len() as u64).to_be_bytes());
            self.digest.update(part);
        }
    }

    pub fn cache_key(self) -> String {
        self.digest
            .finalize()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Recipe;

    fn cache_key(ingredients: &[(&str, &str)]) -> String {
        let mut recipe = Recipe::new("test");
        for (name, content) in ingredients {
            recipe.add_input(name, content);
        }
        recipe.cache_key()
    }

    #[test]
    fn the_key_follows_every_ingredient() {
        assert_eq!(cache_key(&[("a", "1")]), cache_key(&[("a", "1")]));
        assert_ne!(cache_key(&[("a", "1")]), cache_key(&[("a", "2")]));
        assert_ne!(cache_key(&[("ab", "c")]), cache_key(&[("a", "bc")]));
        assert_ne!(cache_key(&[("a", "1"), ("b", "")]), cache_key(&[("a", "1b"), ("", "")]));
    }
}
