//! The server-side assignors of KIP-848, which distribute partitions among the members of a group.

use std::collections::{BTreeMap, BTreeSet};

use sequor_client::protocol::partition;

/// The `range` assignor: gives the subscribers of each topic consecutive ranges of its partitions, in the members'
/// order. Topics with the same subscribers and the same number of partitions are therefore assigned alike, as a join
/// needs.
pub(super) fn assign_ranges(members: &[(BTreeSet<&String>, &BTreeSet<String>)]) -> Vec<BTreeSet<String>> {
    let mut topics = BTreeMap::<_, (u32, BTreeSet<_>)>::new();
    for (member, (subscribed, _)) in members.iter().enumerate() {
        for (topic, number) in subscribed.iter().map(|name| partition::split_name(name)) {
            let (count, subscribers) = topics.entry(topic).or_default();
            *count = (number + 1).max(*count);
            subscribers.insert(member);
        }
    }

    let mut assigned = vec![BTreeSet::new(); members.len()];
    for (topic, (count, subscribers)) in topics {
        let subscribers = Vec::from_iter(subscribers);
        for number in 0..count {
            let owner = subscribers[number as usize * subscribers.len() / count as usize];
            assigned[owner].insert(partition::topic_name(topic, number));
        }
    }
    assigned
}

/// The `uniform` assignor, which makes few moves.
///
/// Returns the partitions of each member, given the partitions that each subscribes to and those that it has now.
///
/// Each partition goes to one of its subscribers, and none of those has two partitions fewer than the owner.
pub(super) fn assign_uniformly(members: &[(BTreeSet<&String>, &BTreeSet<String>)]) -> Vec<BTreeSet<String>> {
    let mut subscribers: BTreeMap<&String, Vec<usize>> = BTreeMap::new();
    let mut owners = BTreeMap::new();
    let mut loads = vec![0_usize; members.len()];
    for (member, (subscribed, current)) in members.iter().enumerate() {
        for &partition in subscribed {
            subscribers.entry(partition).or_default().push(member);
            if current.contains(partition) && !owners.contains_key(partition) {
                owners.insert(partition, member);
                loads[member] += 1;
            }
        }
    }

    // Unowned partitions come first, so that fewer others move. Each move lowers the sum of the squared loads.
    let mut partitions: Vec<_> = subscribers.into_iter().collect();
    partitions.sort_by_key(|(partition, _)| owners.contains_key(partition));

    let mut has_moved = true;
    while std::mem::take(&mut has_moved) {
        for (partition, subscribers) in &partitions {
            let least =
                *subscribers.iter().min_by_key(|member| loads[**member]).expect("a member subscribes");
            if owners.get(partition).is_none_or(|owner| loads[*owner] > loads[least] + 1) {
                owners.insert(partition, least).inspect(|owner| loads[*owner] -= 1);
                loads[least] += 1;
                has_moved = true;
            }
        }
    }

    let mut assigned = vec![BTreeSet::new(); members.len()];
    owners.into_iter().for_each(|(partition, owner)| _ = assigned[owner].insert(partition.clone()));
    assigned
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each partition is one letter.
    fn assign_letter_partitions<const N: usize>(members: [(&str, &str); N]) -> Vec<String> {
        let partitions = |letters: &str| letters.chars().map(String::from).collect::<BTreeSet<_>>();
        let members = members.map(|(subscribed, current)| (partitions(subscribed), partitions(current)));
        let members: Vec<_> =
            members.iter().map(|(subscribed, current)| (subscribed.iter().collect(), current)).collect();
        assign_uniformly(&members).into_iter().map(String::from_iter).collect()
    }

    #[test]
    fn ranges_of_topics_with_equally_many_partitions_go_to_the_same_members() {
        let all = ["a", "a#1", "a#2", "b", "b#1", "b#2"].map(String::from);
        let member = (BTreeSet::from_iter(&all), &BTreeSet::new());
        let assigned =
            Vec::from_iter(assign_ranges(&[member.clone(), member]).into_iter().map(Vec::from_iter));
        assert_eq!(assigned, [vec!["a", "a#1", "b", "b#1"], vec!["a#2", "b#2"]]);
    }

    #[test]
    fn partitions_move_only_to_even_out_the_members() {
        assert_eq!(assign_letter_partitions([("a", ""), ("a", "a")]), ["", "a"]);
        assert_eq!(assign_letter_partitions([("abcd", "abcd"), ("abcd", "")]), ["cd", "ab"]);
        assert_eq!(assign_letter_partitions([("abcd", "ab"), ("abcd", "")]), ["ab", "cd"]);
        assert_eq!(assign_letter_partitions([("abc", "abc"), ("c", ""), ("", "x")]), ["ab", "c", ""]);
    }
}
