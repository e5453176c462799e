//! Reads the console of the drill's guest, which has one disk. The crate `plasmavmc-tiny` describes its lines.

const MAX_LINE_BYTES: usize = 200;
/// A guest that boots more often in one step is broken.
const MAX_BOOTS: usize = 16;

/// What one boot of the guest has said.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Boot {
    pub id: u32,
    /// The newest write on the disk when it booted. `None`: that was on another host.
    pub found: Option<u32>,
    /// The newest write that it has flushed.
    pub flushed: Option<u32>,
    /// The first damage or error that it has met.
    pub failure: Option<String>,
}

/// A console may be read again from its start: that changes nothing.
#[derive(Debug, Default)]
pub struct GuestLog {
    line: Vec<u8>,
    last_byte: u8,
    boots: Vec<Boot>,
}

impl GuestLog {
    pub fn newest(&self) -> Option<&Boot> {
        self.boots.last()
    }

    pub fn boot(&self, id: u32) -> Option<&Boot> {
        self.boots.iter().find(|boot| boot.id == id)
    }

    /// The next bytes do not continue the last ones.
    pub fn interrupt(&mut self) {
        (self.line, self.last_byte) = (Vec::new(), 0);
    }

    pub fn feed(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            // QEMU may repeat a byte, so the guest puts a NUL between equal ones.
            if std::mem::replace(&mut self.last_byte, byte) == byte || byte == 0 {
                continue;
            }
            if byte == b'\n' {
                let line = std::mem::take(&mut self.line);
                self.take_line(String::from_utf8_lossy(&line).trim());
            } else if self.line.len() < MAX_LINE_BYTES {
                self.line.push(byte);
            }
        }
    }

    fn take_line(&mut self, line: &str) -> Option<()> {
        let mut words = line.splitn(3, ' ');
        let (verb, id, rest) = (words.next()?, words.next()?, words.next()?);
        let is_known = id.len() == 8 && matches!(verb, "boot" | "found" | "acked" | "damaged" | "failed");
        let id = u32::from_str_radix(id, 16).ok().filter(|_| is_known)?;
        if self.boot(id).is_none() && self.boots.len() < MAX_BOOTS {
            self.boots.push(Boot { id, ..Boot::default() });
        }
        let boot = self.boots.iter_mut().find(|boot| boot.id == id)?;
        let write = || rest.strip_suffix(" .")?.rsplit_once(':')?.1.parse().ok();
        match verb {
            "boot" | "found" => boot.found = boot.found.or(write()),
            "acked" => boot.flushed = boot.flushed.max(write()),
            _ => drop(boot.failure.get_or_insert_with(|| format!("{verb} {rest}"))),
        }
        Some(())
    }
}
