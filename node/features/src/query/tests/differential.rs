//! Compares random queries with a model that knows nothing of terms or filters, under every combination of six indexes.
//! It also bounds the keys that they examine. `KRITA_LONG=1` runs more seeds and queries.

use std::collections::BTreeMap;

use krita_runtime::sim::Random;

use super::*;

const INDEXES: [&str; 6] =
    ["status", "created", "total", "tags[]", "user, created", "status, created, total"];
const KEYS: u64 = 400;

/// What a page may examine beyond its bound: on each shard, the first turns of a race and the least sorting budget.
const SLACK_PER_PAGE: u64 = 48;

#[derive(Clone, Debug)]
struct Order {
    status: Option<u64>,
    user: u64,
    /// Minutes after midnight in UTC.
    created: Option<u64>,
    total: u64,
    tags: Vec<u64>,
}

type Predicate = Box<dyn Fn(&Order) -> bool>;

/// The number of orders and the sum of their totals, by the JSON text of their status.
type Groups = BTreeMap<String, (u64, u64)>;

#[derive(Default, PartialEq, Eq, Debug)]
struct Answer {
    keys: Vec<Bytes>,
    count: u64,
    groups: Groups,
}

struct Case {
    query: v1::Query,
    description: String,
    order_by: Option<&'static str>,
    expected: Answer,
}

/// An instant as JSON text, with a random offset.
fn time(random: &Random, minute: u64) -> String {
    let offset = random.below(3);
    let zone = if offset == 0 { "Z".to_owned() } else { format!("+0{offset}:00") };
    format!("\"2026-03-01T{:02}:{:02}:00{zone}\"", minute / 60 + offset, minute % 60)
}

impl Order {
    /// The time and the rare status are correlated with the key, so some matches are all at one end of an order.
    fn random(random: &Random, number: u64) -> Self {
        let status = if number > KEYS * 9 / 10 { 0 } else { 1 + random.below(10) / 9 };
        let tags = match random.chance(0.005) {
            // More than 256 distinct elements overflow an index.
            true => (5..305).collect(),
            false => (0..random.below(4)).map(|_| random.below(14)).collect(),
        };
        Self {
            status: random.chance(0.95).then_some(status),
            user: random.below(12),
            created: random.chance(0.95).then(|| number * 2 + random.below(40)),
            total: random.below(200),
            tags,
        }
    }

    fn to_json(&self, random: &Random) -> String {
        let Self { status, user, created, total, tags } = self;
        let status = status.map(|status| format!(r#""status": {status}, "#)).unwrap_or_default();
        let created =
            created.map(|minute| format!(r#""created": {}, "#, time(random, minute))).unwrap_or_default();
        format!(r#"{{{status}{created}"user": {user}, "total": {total}, "tags": {tags:?}}}"#)
    }
}

/// A condition in text form, and the same as a function.
fn condition(random: &Random) -> (String, Predicate) {
    let (status, user, tag) = (random.below(3), random.below(12), random.below(14));
    let (low, width) = (random.below(200), [2, 20, 200][random.index(3)]);
    match random.below(10) {
        0 | 1 => (format!("status = {status}"), Box::new(move |it: &Order| it.status == Some(status))),
        2 => ("status in (0, 2)".into(), Box::new(|it: &Order| matches!(it.status, Some(0 | 2)))),
        3 => (format!("user in ({user}, 3)"), Box::new(move |it: &Order| it.user == user || it.user == 3)),
        4 => {
            let minutes = low * 4..low * 4 + width;
            let (start, end) = (time(random, minutes.start), time(random, minutes.end));
            let text = format!("created >= time {start} and created < time {end}");
            (text, Box::new(move |it: &Order| it.created.is_some_and(|minute| minutes.contains(&minute))))
        }
        5 => {
            let text = format!("total > {low} and total <= {}", low + width);
            (text, Box::new(move |it: &Order| it.total > low && it.total <= low + width))
        }
        6 => (
            format!("tags[] in ({tag}, 9)"),
            Box::new(move |it: &Order| it.tags.contains(&tag) || it.tags.contains(&9)),
        ),
        7 => {
            (format!("tags[] > {tag}"), Box::new(move |it: &Order| it.tags.iter().any(|other| *other > tag)))
        }
        8 => (format!("not status = {status}"), Box::new(move |it: &Order| it.status != Some(status))),
        _ => (
            format!("(user = {user} or total < 5)"),
            Box::new(move |it: &Order| it.user == user || it.total < 5),
        ),
    }
}

/// The first three quarters of the keys share a hash tag.
fn key(number: u64) -> Bytes {
    format!("d/{}/{number:03}", if number < KEYS * 3 / 4 { "{a}" } else { "{b}" }).into()
}

fn total_by_status() -> v1::Aggregation {
    let field = |name| Path::parse(name).unwrap().to_wire();
    let sum = v1::Measure { function: v1::AggregateFunction::Sum.into(), field: Some(field("total")) };
    v1::Aggregation { measures: vec![sum], group_by: vec![field("status")] }
}

impl Case {
    fn random(random: &Random, model: &BTreeMap<Bytes, Order>) -> Self {
        let (texts, predicates): (Vec<_>, Vec<_>) = (0..=random.below(2)).map(|_| condition(random)).unzip();
        let (start, end) = match random.chance(0.3) {
            true => (key(random.below(KEYS / 2)), key(KEYS / 2 + random.below(KEYS / 2))),
            false => (Bytes::from("d/"), Bytes::from("d0")),
        };
        let (is_count, is_aggregate) =
            [(false, false), (false, false), (true, false), (true, true)][random.index(4)];
        let order_by =
            [None, None, Some("created"), Some("total")][random.index(4)].filter(|_| !is_aggregate);
        let (reverse, items_max) = (random.chance(0.5), [7, 60, 0][random.index(3)]);
        let rank = |order: &Order| match order_by {
            Some("created") => order.created,
            Some(_) => Some(order.total),
            None => Some(0),
        };
        let matches = model.range(start.clone()..end.clone());
        let matches = matches.filter(|(_, order)| predicates.iter().all(|holds| holds(order)));
        let mut matches: Vec<_> = matches.map(|(key, order)| (rank(order), key, order)).collect();
        matches.sort_by_key(|(rank, key, _)| (rank.is_none() != reverse, *rank, *key));
        if reverse {
            matches.reverse();
        }
        let mut expected = Answer { count: matches.len() as u64, ..Answer::default() };
        for (_, key, order) in matches {
            if is_aggregate {
                let status = order.status.map_or_else(|| "null".to_owned(), |status| status.to_string());
                let (count, sum) = expected.groups.entry(status).or_default();
                (*count, *sum) = (*count + 1, *sum + order.total);
            } else if !is_count {
                expected.keys.push(key.clone());
            }
        }
        let filter = texts.join(" and ");
        let description = format!("{filter} in {start:?}..{end:?} by {order_by:?}, pages of {items_max}");
        let query = v1::Query {
            start,
            end,
            order_by: order_by.map(|field| Path::parse(field).unwrap().to_wire()),
            reverse,
            items_max,
            output: (if is_count { QueryOutput::Count } else { QueryOutput::Keys }).into(),
            aggregation: is_aggregate.then(total_by_status),
            timeout_ms: 60_000,
            ..filtered(&filter)
        };
        Self { query, description, order_by, expected }
    }
}

impl Fixture {
    /// Reads all pages. Also returns the number of keys examined, and the number of pages.
    async fn answer(&self, mut query: v1::Query) -> Result<(Answer, u64, u64), Failure> {
        let (mut answer, mut examined, mut pages) = (Answer::default(), 0, 0);
        loop {
            let page = self.page(&query).await?;
            answer.keys.extend(page.items.into_iter().map(|item| item.key));
            answer.count += page.count;
            for group in page.aggregates.into_iter().flat_map(|aggregates| aggregates.groups) {
                let (count, sum) = answer.groups.entry(group.key.concat()).or_default();
                *count += group.count;
                *sum += group.values[0].json.parse::<f64>().unwrap() as u64;
            }
            (examined, pages) = (examined + page.examined, pages + 1);
            if page.cursor.is_empty() {
                return Ok((answer, examined, pages));
            }
            query.cursor = page.cursor;
        }
    }

    /// Writes all keys, and then changes or deletes a fifth of them, which leaves stale entries.
    async fn write_orders(&self, random: &Random) -> BTreeMap<Bytes, Order> {
        let mut model = BTreeMap::new();
        for (shard, share) in [(1, 1.0), (2, 1.0), (1, 0.2), (2, 0.2)] {
            let mut writes = Vec::new();
            for number in (0..KEYS).filter(|number| (number % 2 == 0) == (shard == 1) && random.chance(share))
            {
                if model.remove(&key(number)).is_some() && random.chance(0.3) {
                    writes.push(Operation::delete(key(number), Condition::None));
                    continue;
                }
                let order = Order::random(random, number);
                writes.push(put(key(number), order.to_json(random)));
                model.insert(key(number), order);
            }
            self.write(shard, writes).await;
        }
        model
    }
}

fn check_seed(seed: u64, case_count: usize) {
    run(async move |fixture| {
        let (random, mut indexes) = (Random::new(seed), Vec::new());
        for fields in INDEXES {
            indexes.push(fixture.create_instant_index("d/", fields).await);
        }
        let model = fixture.write_orders(&random).await;
        for _ in 0..case_count {
            let Case { query, description, order_by, expected } = Case::random(&random, &model);
            // The keys examined with each combination, which has one bit for each index.
            let mut costs: BTreeMap<usize, u64> = BTreeMap::new();
            for combination in 0..1_usize << INDEXES.len() {
                let members = (0..INDEXES.len()).filter(|bit| combination & (1 << bit) != 0);
                let names: Vec<_> = members.clone().map(|bit| INDEXES[bit]).collect();
                let context = format!("seed {seed}: {description}, with {names:?}");
                let smaller: Vec<u64> = members
                    .clone()
                    .filter_map(|bit| costs.get(&(combination ^ (1 << bit))).copied())
                    .collect();
                fixture.show_indexes(members.map(|bit| &indexes[bit]));
                let (answer, examined, pages) = match fixture.answer(query.clone()).await {
                    Ok(result) => result,
                    Err(failure) => {
                        let may_fail =
                            smaller.is_empty() && order_by.is_some_and(|field| !names.contains(&field));
                        assert!(
                            may_fail && failure.code == ErrorCode::InvalidArgument,
                            "{context}: {failure:?}"
                        );
                        continue;
                    }
                };
                assert_eq!(answer, expected, "{context}");
                assert!(examined >= expected.count, "{context}: {examined}");
                for cost in smaller {
                    assert!(
                        examined <= 2 * cost + SLACK_PER_PAGE * pages,
                        "{context}: {examined} after {cost}"
                    );
                }
                costs.insert(combination, examined);
            }
            for index in &indexes {
                match fixture.answer(v1::Query { index: index.name.clone(), ..query.clone() }).await {
                    Ok((answer, ..)) => {
                        assert_eq!(answer, expected, "seed {seed}: {description}, {}", index.name)
                    }
                    Err(failure) => {
                        assert!(failure.message.starts_with("cannot use the index"), "{failure:?}")
                    }
                }
            }
        }
    });
}

#[test]
fn no_combination_of_indexes_changes_a_result_or_more_than_doubles_a_cost() {
    let (seeds, case_count) = if std::env::var_os("KRITA_LONG").is_some() { (20, 50) } else { (1, 16) };
    (0..seeds).for_each(|seed| check_seed(60 + seed, case_count));
}

#[test]
fn no_index_per_tag_changes_a_result_inside_or_across_tags() {
    let seeds = if std::env::var_os("KRITA_LONG").is_some() { 20 } else { 1 };
    // The entries of a unique index have a layout of their own.
    for (seed, is_unique) in (90..90 + seeds).flat_map(|seed| [(seed, false), (seed, true)]) {
        run(async move |fixture| {
            let (random, mut indexes) = (Random::new(seed), Vec::new());
            for fields in INDEXES {
                indexes.push(match is_unique {
                    true => fixture.create_probed_index("d/", fields).await,
                    false => fixture.create_index_per_tag("d/", fields).await,
                });
            }
            let model = fixture.write_orders(&random).await;
            for _ in 0..200 {
                let Case { query, description, order_by, expected } = Case::random(&random, &model);
                let is_shown = |bit: &usize| order_by == Some(INDEXES[*bit]) || random.chance(0.5);
                fixture.show_indexes((0..INDEXES.len()).filter(is_shown).map(|bit| &indexes[bit]));
                assert_eq!(fixture.answer(query).await.unwrap().0, expected, "seed {seed}: {description}");
            }
        });
    }
}
