package krita

import (
	"encoding/json"
	"time"
)

// A Filter selects JSON values. The zero Filter selects everything.
//
// A field is a path such as "payer.city" or "lines[].sku". A constant is a string, a number, a [json.Number], a bool,
// nil, or a [time.Time], which compares by instant with RFC 3339 strings. Both travel as data, so they may come from
// users.
type Filter struct{ node any }

// Where returns a filter in text form, such as `state = "open" and total > 10`. It cannot be part of another filter.
// Do not assemble the text from user input.
func Where(text string) Filter { return Filter{text} }

// Eq holds if the field has the constant's type and value.
func Eq(field string, constant any) Filter { return comparison("eq", field, constant) }

// Ne holds if the field exists, and has another type or value.
func Ne(field string, constant any) Filter { return comparison("ne", field, constant) }

// Lt holds if the field has the constant's type, and is less.
func Lt(field string, constant any) Filter { return comparison("lt", field, constant) }

// Le holds if [Lt] or [Eq] does.
func Le(field string, constant any) Filter { return comparison("le", field, constant) }

// Gt holds if the field has the constant's type, and is greater.
func Gt(field string, constant any) Filter { return comparison("gt", field, constant) }

// Ge holds if [Gt] or [Eq] does.
func Ge(field string, constant any) Filter { return comparison("ge", field, constant) }

// Contains holds if the field is an array with an element that equals the constant.
func Contains(field string, constant any) Filter { return comparison("contains", field, constant) }

// In holds if the field equals one of the constants.
func In[T any](field string, constants ...T) Filter {
	values := make([]any, len(constants))
	for i, constant := range constants {
		values[i] = scalar(constant)
	}
	return Filter{object{"in": object{"field": field, "values": values}}}
}

// StartsWith holds if the field is a string with this prefix.
func StartsWith(field, prefix string) Filter {
	return Filter{object{"starts_with": object{"field": field, "prefix": prefix}}}
}

// Exists holds if the field exists, even as null.
func Exists(field string) Filter { return Filter{object{"exists": object{"field": field}}} }

// And holds if all filters do.
func And(filters ...Filter) Filter { return Filter{object{"and": append([]Filter{}, filters...)}} }

// Or holds if any filter does.
func Or(filters ...Filter) Filter { return Filter{object{"or": append([]Filter{}, filters...)}} }

// Not holds if the filter does not, also because a field is missing.
func Not(filter Filter) Filter { return Filter{object{"not": filter}} }

// MarshalJSON returns the filter as the REST API takes it.
func (f Filter) MarshalJSON() ([]byte, error) {
	if f.node == nil {
		f = And()
	}
	return json.Marshal(f.node)
}

func comparison(operator, field string, constant any) Filter {
	return Filter{object{operator: object{"field": field, "value": scalar(constant)}}}
}

func scalar(constant any) any {
	switch t := constant.(type) {
	case time.Time:
		return object{"time": t.UTC()} // RFC 3339 would drop the seconds of an offset.
	case *time.Time:
		if t == nil {
			return nil
		}
		return scalar(*t)
	default:
		return constant
	}
}
