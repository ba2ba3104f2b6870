//! Reads the SQL of a procedure from its page, so that a test runs what an operator would.

use super::monitoring::read;

/// Returns the blocks of SQL between this heading and the next.
pub fn sql_blocks<const N: usize>(page: &str, heading: &str) -> [String; N] {
    let text = read(page);
    let (_, rest) = text.split_once(&format!("# {heading}\n")).unwrap();
    let section = rest.split("\n#").next().unwrap();
    let blocks: Vec<String> = section
        .split("```sql\n")
        .skip(1)
        .map(|rest| rest.split_once("```").unwrap().0.to_owned())
        .collect();
    blocks.try_into().expect("the test knows each block")
}
