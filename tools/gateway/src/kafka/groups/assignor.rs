//! Distributes topics among the members of a group, evenly and with few moves.

use std::collections::{BTreeMap, BTreeSet};

/// Returns the topics of each member, given the topics that each subscribes to and those that it has now.
///
/// Each topic goes to one of its subscribers, and none of those has two topics fewer than the owner.
pub(super) fn assign_topics(members: &[(BTreeSet<&String>, &BTreeSet<String>)]) -> Vec<BTreeSet<String>> {
    let mut subscribers: BTreeMap<&String, Vec<usize>> = BTreeMap::new();
    let mut owners = BTreeMap::new();
    let mut loads = vec![0_usize; members.len()];
    for (member, (subscribed, current)) in members.iter().enumerate() {
        for &topic in subscribed {
            subscribers.entry(topic).or_default().push(member);
            if current.contains(topic) && !owners.contains_key(topic) {
                owners.insert(topic, member);
                loads[member] += 1;
            }
        }
    }

    // Unowned topics come first, so that fewer others move. Each move lowers the sum of the squared loads.
    let mut topics: Vec<_> = subscribers.into_iter().collect();
    topics.sort_by_key(|(topic, _)| owners.contains_key(topic));

    let mut has_moved = true;
    while std::mem::take(&mut has_moved) {
        for (topic, subscribers) in &topics {
            let least =
                *subscribers.iter().min_by_key(|member| loads[**member]).expect("a member subscribes");
            if owners.get(topic).is_none_or(|owner| loads[*owner] > loads[least] + 1) {
                owners.insert(topic, least).inspect(|owner| loads[*owner] -= 1);
                loads[least] += 1;
                has_moved = true;
            }
        }
    }

    let mut assigned = vec![BTreeSet::new(); members.len()];
    owners.into_iter().for_each(|(topic, owner)| _ = assigned[owner].insert(topic.clone()));
    assigned
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each topic is one letter.
    fn assign_letter_topics<const N: usize>(members: [(&str, &str); N]) -> Vec<String> {
        let topics = |letters: &str| letters.chars().map(String::from).collect::<BTreeSet<_>>();
        let members = members.map(|(subscribed, current)| (topics(subscribed), topics(current)));
        let members: Vec<_> =
            members.iter().map(|(subscribed, current)| (subscribed.iter().collect(), current)).collect();
        assign_topics(&members).into_iter().map(String::from_iter).collect()
    }

    #[test]
    fn topics_move_only_to_even_out_the_members() {
        assert_eq!(assign_letter_topics([("a", ""), ("a", "a")]), ["", "a"]);
        assert_eq!(assign_letter_topics([("abcd", "abcd"), ("abcd", "")]), ["cd", "ab"]);
        assert_eq!(assign_letter_topics([("abcd", "ab"), ("abcd", "")]), ["ab", "cd"]);
        assert_eq!(assign_letter_topics([("abc", "abc"), ("c", ""), ("", "x")]), ["ab", "c", ""]);
    }
}
