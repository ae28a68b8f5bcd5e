//! The names of topics, and the transactional ID.

use pgcapture_engine::dump::TableName;

/// Kafka's limit.
const TOPIC_CHARS_MAX: usize = 249;

/// Leaves room for the suffixes of the sink's own topics.
const PREFIX_CHARS_MAX: usize = 200;

/// The start of every name that the sink uses, so that one prefixed ACL covers them all.
#[derive(Clone, Debug)]
pub(super) struct Prefix(String);

const fn is_legal(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '.' | '_' | '-')
}

impl Prefix {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        match (1..=PREFIX_CHARS_MAX).contains(&text.len()) && text.chars().all(is_legal) {
            true => Ok(Self(text.to_owned())),
            false => Err(format!(
                "the topic prefix must have 1 to {PREFIX_CHARS_MAX} ASCII letters, digits, dots, \
                 hyphens or underscores, as in kafka://broker:9092/shop"
            )),
        }
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns Debezium's name for a table's topic. Different tables can get the same name.
    pub(super) fn table_topic(&self, table: &TableName) -> String {
        let mut topic = String::new();
        for character in format!("{}.{table}", self.0).chars() {
            match is_legal(character) {
                true => topic.push(character),
                // Debezium replaces each UTF-16 code unit.
                false => topic.extend(std::iter::repeat_n('_', character.len_utf16())),
            }
        }
        topic.truncate(TOPIC_CHARS_MAX);
        topic
    }

    pub(super) fn message_topic(&self) -> String {
        format!("{}.message", self.0)
    }

    /// No dot follows the prefix, so a subscription to `PREFIX\..*` does not include this topic.
    pub(super) fn position_topic(&self) -> String {
        format!("{}-pgcapture-position", self.0)
    }

    /// Also the group ID of the sink's readers, which never join the group.
    pub(super) fn transactional_id(&self) -> String {
        format!("{}-pgcapture", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::name;

    #[test]
    fn illegal_characters_become_underscores() {
        let topic = |table: &str| Prefix::parse("shop").unwrap().table_topic(&name(table));
        assert_eq!(topic("Order-lines_2"), "shop.public.Order-lines_2");
        assert_eq!(topic("a b/\0é😀"), "shop.public.a_b_____");
        assert_eq!(topic(&"x".repeat(300)).len(), TOPIC_CHARS_MAX);
    }
}
