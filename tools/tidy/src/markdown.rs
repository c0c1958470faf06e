//! A minimal Markdown scanner that separates prose from fenced code blocks.

/// Yields the byte offset and text of each line of `text`, without the line terminator.
pub fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.split_inclusive('\n').scan(0, |next, line| {
        let offset = *next;
        *next += line.len();
        Some((offset, line.trim_end_matches(['\r', '\n'])))
    })
}

/// Like [`lines`], but omits fenced code blocks and their fences.
pub fn unfenced_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut fences = Fences::default();
    lines(text).filter(move |(_, line)| !fences.is_code(line))
}

/// Tracks fenced code blocks over consecutive lines.
#[derive(Default)]
pub struct Fences {
    /// The character and length of the fence that opened the current block.
    open: Option<(char, usize)>,
}

impl Fences {
    /// Consumes the next line and returns whether it is a fence or is inside a code block.
    pub fn is_code(&mut self, line: &str) -> bool {
        let line = line.trim();
        if let Some((mark, len)) = self.open {
            if line.len() >= len && line.chars().all(|c| c == mark) {
                self.open = None;
            }
            return true;
        }
        self.open = ['`', '~'].into_iter().find_map(|mark| {
            let info = line.trim_start_matches(mark);
            let len = line.len() - info.len();
            // A later backtick on the same line makes it an inline code span.
            (len >= 3 && !info.contains('`')).then_some((mark, len))
        });
        self.open.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fenced_blocks_are_omitted() {
        let text = "a\n````md\n```\nb\n````\n```c``` d\n  ~~~\ne\n  ~~~\nf";
        assert_eq!(unfenced_lines(text).collect::<Vec<_>>(), [(0, "a"), (20, "```c``` d"), (44, "f")]);
    }
}
