//! Converts filters from and to their protobuf form.

use krita_proto::v1;
use krita_proto::v1::filter::Filter as Wire;

use super::{Comparison, Filter, Junction, Node, Predicate, Size, check_depth};
use crate::{Error, FILTER_CONSTANTS_MAX, Path, Scalar};

impl Filter {
    /// Validates the wire form. The work is bounded by the limits, not by the size of `filter`.
    pub fn from_wire(filter: &v1::Filter) -> Result<Self, Error> {
        decode(filter, 1, &mut Size::default()).map(Self::new)
    }

    /// Returns the wire form.
    pub fn to_wire(&self) -> v1::Filter {
        encode(&self.root)
    }
}

fn decode(filter: &v1::Filter, depth: usize, size: &mut Size) -> Result<Node, Error> {
    check_depth(depth)?;
    let Some(filter) = &filter.filter else {
        return Err(Error::new("a filter must set one of its alternatives, such as compare or all"));
    };
    let (path, predicate) = match filter {
        Wire::Compare(compare) => {
            let comparison = decode_comparison(compare.comparison())?;
            let constant =
                compare.value.as_ref().ok_or_else(|| Error::new("a comparison must have a value"))?;
            (compare.path.as_ref(), Predicate::Compare(comparison, Scalar::from_wire(constant)?))
        }
        Wire::AnyOf(list) => {
            let constants = list.values.iter().take(FILTER_CONSTANTS_MAX + 1).map(Scalar::from_wire);
            (list.path.as_ref(), Predicate::one_of(constants.collect::<Result<_, _>>()?))
        }
        Wire::StartsWith(prefix) => (prefix.path.as_ref(), Predicate::StartsWith(prefix.prefix.clone())),
        Wire::Exists(path) => (Some(path), Predicate::Exists),
        Wire::All(list) => return decode_list(Junction::And, list, depth, size),
        Wire::Any(list) => return decode_list(Junction::Or, list, depth, size),
        Wire::Negate(filter) => return Ok(Node::Not(Box::new(decode(filter, depth + 1, size)?))),
    };
    let path = Path::from_wire(path.ok_or_else(|| Error::new("a condition must have a field path"))?)?;
    size.add_condition(&path, &predicate)?;
    Ok(Node::Condition(path, predicate))
}

fn decode_list(
    junction: Junction,
    list: &v1::FilterList,
    depth: usize,
    size: &mut Size,
) -> Result<Node, Error> {
    if list.filters.is_empty() {
        size.count_condition()?;
    }
    let nodes: Result<Vec<_>, _> =
        list.filters.iter().map(|filter| decode(filter, depth + 1, size)).collect();
    Ok(Node::join(junction, nodes?))
}

fn decode_comparison(comparison: v1::Comparison) -> Result<Comparison, Error> {
    match comparison {
        v1::Comparison::Unspecified => Err(Error::new("a comparison must have a known operator")),
        v1::Comparison::Equal => Ok(Comparison::Equal),
        v1::Comparison::NotEqual => Ok(Comparison::NotEqual),
        v1::Comparison::Less => Ok(Comparison::Less),
        v1::Comparison::LessOrEqual => Ok(Comparison::LessOrEqual),
        v1::Comparison::Greater => Ok(Comparison::Greater),
        v1::Comparison::GreaterOrEqual => Ok(Comparison::GreaterOrEqual),
    }
}

fn encode(node: &Node) -> v1::Filter {
    let filter = match node {
        Node::Condition(path, predicate) => encode_condition(path.to_wire(), predicate),
        Node::List(junction, nodes) => {
            let list = v1::FilterList { filters: nodes.iter().map(encode).collect() };
            match junction {
                Junction::And => Wire::All(list),
                Junction::Or => Wire::Any(list),
            }
        }
        Node::Not(node) => Wire::Negate(Box::new(encode(node))),
    };
    v1::Filter { filter: Some(filter) }
}

fn encode_condition(path: v1::JsonPath, predicate: &Predicate) -> Wire {
    match predicate {
        Predicate::Compare(comparison, constant) => Wire::Compare(v1::FilterCompare {
            path: Some(path),
            comparison: encode_comparison(*comparison).into(),
            value: Some(constant.to_wire()),
        }),
        Predicate::OneOf(constants) => Wire::AnyOf(v1::FilterIn {
            path: Some(path),
            values: constants.iter().map(Scalar::to_wire).collect(),
        }),
        Predicate::StartsWith(prefix) => {
            Wire::StartsWith(v1::FilterPrefix { path: Some(path), prefix: prefix.clone() })
        }
        Predicate::Exists => Wire::Exists(path),
    }
}

fn encode_comparison(comparison: Comparison) -> v1::Comparison {
    match comparison {
        Comparison::Equal => v1::Comparison::Equal,
        Comparison::NotEqual => v1::Comparison::NotEqual,
        Comparison::Less => v1::Comparison::Less,
        Comparison::LessOrEqual => v1::Comparison::LessOrEqual,
        Comparison::Greater => v1::Comparison::Greater,
        Comparison::GreaterOrEqual => v1::Comparison::GreaterOrEqual,
    }
}
