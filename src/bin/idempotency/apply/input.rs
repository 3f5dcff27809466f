//! Reads the input of `apply`, a file or standard input, one line at a time.
//!
//! Each line that is not blank is parsed as a [`Finding`]. A malformed line is passed on with its error, so that the
//! other lines can still be applied. Only a problem that affects all further lines ends the command: a failed read,
//! input in UTF-16 or UTF-32, or JSON that does not have one object per line.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read, Seek},
    thread,
};

use tokio::sync::mpsc;

use super::{
    comparison::Comparison,
    finding::{Finding, ONE_OBJECT_PER_LINE},
};
use crate::{failure::Failure, quote};

/// The length of the longest line. It has room for the largest result, and for the listing of a key with many steps.
const MAX_LINE_MIB: usize = 4;
const MAX_LINE_BYTES: usize = MAX_LINE_MIB * 1024 * 1024;

const BYTE_ORDER_MARK: &str = "\u{feff}";

/// A reader for the lines of a file of findings.
pub(super) struct Input {
    reader: Box<dyn BufRead + Send>,
    /// The number of the line that was read last.
    line_number: usize,
    /// Whether all lines so far have been blank.
    is_at_start: bool,
}

/// A line of the input that is not blank.
pub(super) struct Line {
    /// The line's position in the input, starting at 1.
    pub(super) number: usize,
    /// The line's finding, or what is wrong with the line.
    pub(super) finding: Result<Finding, String>,
}

impl Input {
    /// Opens a file, or standard input for `-`.
    ///
    /// The findings of a regular file are added to `comparison` in advance, so that no line is applied which a later
    /// line contradicts.
    pub(super) fn open(name: &str, comparison: &mut Comparison) -> Result<Self, Failure> {
        if name == "-" {
            return Self::new(name, io::stdin());
        }

        let cannot_read = |error| read_failure(name, &error);
        let mut file = File::open(name).map_err(cannot_read)?;
        if file.metadata().map_err(cannot_read)?.is_file() {
            let first_pass = Self::new(name, file.try_clone().map_err(cannot_read)?)?;
            first_pass.add_all_to(comparison);
            file.rewind().map_err(cannot_read)?;
        }
        Self::new(name, file)
    }

    /// Creates a reader, and fails if `source` is in UTF-16 or UTF-32. `name` names the source in messages.
    fn new(name: &str, source: impl Read + Send + 'static) -> Result<Self, Failure> {
        let mut reader = Box::new(BufReader::new(source));
        let start = reader.fill_buf().map_err(|error| read_failure(name, &error))?;

        // UTF-16 and UTF-32 start with a byte order mark, or pad their first ASCII character with zeros.
        let has_wide_encoding = matches!(start, [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..] | [0, ..] | [_, 0, ..]);
        if has_wide_encoding {
            return Err(Failure::usage("the findings are in UTF-16 or UTF-32; save them as UTF-8"));
        }
        Ok(Self { reader, line_number: 0, is_at_start: true })
    }

    /// Adds all valid findings to `comparison`. Mistakes are ignored, because the second pass reports them.
    fn add_all_to(mut self, comparison: &mut Comparison) {
        while let Ok(Some(line)) = self.next_line() {
            if let Ok(finding) = &line.finding
                && finding.check_result().is_ok()
            {
                comparison.add(line.number, finding);
            }
        }
    }

    /// Reads the lines on another thread, so that the caller can stop while a read is blocked.
    pub(super) fn read_in_background(mut self) -> mpsc::Receiver<Result<Line, Failure>> {
        let (sender, receiver) = mpsc::channel(1);
        thread::spawn(move || {
            while let Some(line) = self.next_line().transpose() {
                if sender.blocking_send(line).is_err() {
                    break;
                }
            }
        });
        receiver
    }

    /// Reads and parses the next line that is not blank. Returns `None` at the end of the input.
    fn next_line(&mut self) -> Result<Option<Line>, Failure> {
        let mut bytes = Vec::new();
        loop {
            // One byte beyond the limit shows that a line is too long, without reading all of it into memory.
            bytes.clear();
            self.reader.by_ref().take(MAX_LINE_BYTES as u64 + 1).read_until(b'\n', &mut bytes)?;
            if bytes.is_empty() {
                return Ok(None);
            }
            self.line_number += 1;

            let content = bytes.strip_prefix(BYTE_ORDER_MARK.as_bytes()).unwrap_or(&bytes).trim_ascii();
            if self.starts_json_document(content, &bytes) {
                return Err(Failure::usage(format!(
                    "line {} starts an array or pretty-printed JSON; {ONE_OBJECT_PER_LINE}",
                    self.line_number
                )));
            }
            if !content.is_empty() {
                self.is_at_start = false;
            }

            let finding = if is_too_long(&bytes) {
                self.reader.skip_until(b'\n')?;
                Err(format!("the line is longer than {MAX_LINE_MIB} MiB"))
            } else if let Ok(text) = str::from_utf8(&bytes) {
                // Concatenated files can have a byte order mark at the start of any line.
                let text = text.trim_start_matches(BYTE_ORDER_MARK).trim();
                if text.is_empty() {
                    continue;
                }
                Finding::parse(text)
            } else {
                Err("the line is not UTF-8".to_owned())
            };
            return Ok(Some(Line { number: self.line_number, finding }));
        }
    }

    /// Returns whether a line starts a JSON array or a pretty-printed object. That input gets one message, instead of
    /// one for each of its lines.
    ///
    /// `content` is the `raw_line` without its byte order mark and the surrounding whitespace.
    fn starts_json_document(&self, content: &[u8], raw_line: &[u8]) -> bool {
        match content {
            b"{" | b"[" | b"[{" => true,
            // An array of objects, or an empty array.
            [b'[', rest @ ..] => self.is_at_start && matches!(rest.trim_ascii_start(), [b'{' | b']', ..]),
            // An object that continues on the next line. A line that was cut off may end with a comma by chance.
            [b'{', .., b','] => self.is_at_start && !is_too_long(raw_line),
            _ => false,
        }
    }
}

/// Returns whether the read of a line has stopped at the limit instead of at the line's end.
fn is_too_long(bytes: &[u8]) -> bool {
    bytes.len() > MAX_LINE_BYTES && !bytes.ends_with(b"\n")
}

fn read_failure(name: &str, error: &io::Error) -> Failure {
    Failure::usage(format!("cannot read {}: {error}", quote::word(name)))
}
