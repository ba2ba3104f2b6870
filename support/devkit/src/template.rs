//! A template engine for compilable source. It replaces words, and repeats or removes marked
//! regions.
//!
//! A comment line `dev: NAME` begins a region, and `dev: end` ends it. At the end of a line, the
//! comment marks this line alone. With the syntax of a template crate, the template would not compile,
//! and could have no tests.

use std::collections::BTreeMap;
use std::str::Lines;

/// The substitutions for a template or a region.
#[derive(Debug, Clone, Default)]
pub(crate) struct Scope {
    pub(crate) words: BTreeMap<String, String>,
    /// Each region is rendered once for each of its scopes.
    pub(crate) regions: BTreeMap<&'static str, Vec<Scope>>,
}

impl Scope {
    pub(crate) fn of<const N: usize>(words: [(&str, String); N]) -> Self {
        Self {
            words: words.map(|(old, new)| (old.to_owned(), new)).into(),
            regions: BTreeMap::new(),
        }
    }

    /// Inherits the words and regions of `outer`.
    pub(crate) fn within(&self, outer: &Self) -> Self {
        let mut both = outer.clone();
        both.words.extend(self.words.clone());
        both.regions.extend(self.regions.clone());
        both
    }

    /// Expands the regions and substitutes the words.
    pub(crate) fn render(&self, text: &str) -> String {
        let mut rendered = String::new();
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            let Some((code, name)) = marker(line) else {
                rendered += &self.rename(line);
                rendered.push('\n');
                continue;
            };
            let region = if code.trim().is_empty() {
                rest_of_region(&mut lines)
            } else {
                code.trim_end().to_owned()
            };
            for scope in self.regions.get(name).into_iter().flatten() {
                rendered += &scope.within(self).render(&region);
            }
        }
        rendered
    }

    /// Substitutes the words. The longest match wins.
    pub(crate) fn rename(&self, text: &str) -> String {
        let mut renamed = String::new();
        let mut rest = text;
        while let Some(first) = rest.chars().next() {
            let matches = self
                .words
                .iter()
                .filter(|(old, _)| rest.starts_with(old.as_str()));
            let length = match matches.max_by_key(|(old, _)| old.len()) {
                Some((old, new)) => {
                    renamed += new;
                    old.len()
                }
                None => {
                    renamed.push(first);
                    first.len_utf8()
                }
            };
            rest = &rest[length..];
        }
        renamed
    }
}

/// The code before a marker, and the marker's name.
fn marker(line: &str) -> Option<(&str, &str)> {
    ["// dev: ", "# dev: ", "-- dev: "]
        .iter()
        .find_map(|start| line.split_once(start))
}

fn rest_of_region(lines: &mut Lines<'_>) -> String {
    let mut region = String::new();
    let mut depth = 1;
    for line in lines {
        match marker(line) {
            Some((_, "end")) => depth -= 1,
            Some((code, _)) if code.trim().is_empty() => depth += 1,
            _ => {}
        }
        if depth == 0 {
            break;
        }
        region += line;
        region.push('\n');
    }
    region
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "\
a parcel
// dev: for each event
  Packed // dev: if it is loud
  a Parcel was Packed
// dev: end
the end
";

    #[test]
    fn regions_are_repeated_or_left_out() {
        let event = |name: &str| Scope::of([("Packed", name.to_owned())]);
        let mut scope = Scope::of([("parcel", "box".to_owned()), ("Parcel", "Box".to_owned())]);
        assert_eq!(scope.render(TEXT), "a box\nthe end\n");
        scope
            .regions
            .insert("for each event", vec![event("Made"), event("Sent")]);
        assert_eq!(
            scope.render(TEXT),
            "a box\n  a Box was Made\n  a Box was Sent\nthe end\n"
        );
        scope
            .regions
            .insert("if it is loud", vec![Scope::default()]);
        assert_eq!(
            scope.render(TEXT),
            "a box\n  Made\n  a Box was Made\n  Sent\n  a Box was Sent\nthe end\n"
        );
    }

    #[test]
    fn a_new_word_is_not_replaced_again() {
        let scope = Scope::of([
            ("a", "b".to_owned()),
            ("b", "a".to_owned()),
            ("ab", "c".to_owned()),
        ]);
        assert_eq!(scope.rename("a b ab"), "b a c");
    }
}
