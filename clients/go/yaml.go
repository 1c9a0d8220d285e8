package krita

// This file parses krita.yaml: one YAML 1.2 document, as nodes accept it. A library would have to be fetched by every
// program that imports the client. profile_forms.json has the test cases of all clients.
//
// A value is a string, a []any, a map[string]any or nil. No setting that the client reads can contain a line break, so
// each one in a scalar becomes a space.

import (
	"encoding/json"
	"fmt"
	"regexp"
	"strconv"
	"strings"
)

const yamlQuoted = `"(?:[^"\\]|\\[\s\S])*"|'(?:[^']|'')*'`

// The tokens match only at the start of the remaining text.
var (
	yamlBlank    = regexp.MustCompile(`^(?:\s|#.*)*`)
	yamlStart    = regexp.MustCompile(`^(?:%.*\n(?:\s|#.*\n)*)*---\s`)
	yamlMarker   = regexp.MustCompile(`^(?:---|\.\.\.)\s`)
	yamlItem     = regexp.MustCompile(`^-\s`)
	yamlQuestion = regexp.MustCompile(`^\?\s`)
	yamlKey      = regexp.MustCompile(`^(?:\?\s|(?:[&!]\S* +)*(?:` + yamlQuoted + `|[^\s"'\[{|>#&!][^\n#]*)[ \t]*:\s)`)
	yamlName     = regexp.MustCompile(`^(?:!<.*?>|[&*!][^\s,\[\]{}]*)`)
	yamlString   = regexp.MustCompile(`^(?:` + yamlQuoted + `)`)
	yamlHeader   = regexp.MustCompile(`^[|>].*`)
	yamlLine     = regexp.MustCompile(`^\s*\n( *).*`)
	yamlEnd      = regexp.MustCompile(`:\s|\s#|\n`)
	yamlFlowEnd  = regexp.MustCompile(`:[\s,\[\]{}]|\s#|[,\[\]{}]`)

	yamlBreak   = regexp.MustCompile(`\s*\n\s*`)
	yamlEscape  = regexp.MustCompile(`\s*\n\s*|(?:\\u.{4})+|\\(?:\n\s*|x..|U.{8}|.)`)
	yamlNull    = regexp.MustCompile(`^(?:~|null|Null|NULL)?$`)
	yamlInteger = regexp.MustCompile(`^(?:\+[1-9]|0[xo])`)
)

// inFlow is the indentation of a node between brackets, whose lines may start anywhere.
const inFlow = -2

type yamlParser struct {
	text    string
	at      int
	anchors map[string]any
	err     error
}

func parseYAML(text string) (any, error) {
	p := &yamlParser{text: strings.ReplaceAll(text, "\r\n", "\n") + "\n", anchors: map[string]any{}}
	p.take(yamlBlank)
	p.take(yamlStart)
	document := p.node(-1, false)
	if p.column() == -1 {
		p.take(yamlMarker)
	}
	if p.take(yamlBlank); p.rest() != "" {
		p.fail()
	}
	return document, p.err
}

// node parses what is indented by more than indent. Under a key, a sequence may also have that same indentation.
func (p *yamlParser) node(indent int, isUnderKey bool) (value any) {
	for isText := false; ; {
		switch column := p.column(); {
		case indent != inFlow && column >= 0 && column+countTrue(isUnderKey) > indent && p.sees(yamlItem):
			return p.sequence(column)
		case column <= indent:
			return nil
		case indent != inFlow && p.sees(yamlKey):
			return p.mapping(column)
		}
		switch name := p.take(yamlName); {
		case name == "":
			return p.content(indent, isText)
		case name[0] == '&':
			defer func() { p.anchors[name[1:]] = value }()
		case name[0] == '!':
			isText = name == "!" || strings.Contains(name, "str")
		default:
			anchored, ok := p.anchors[name[1:]]
			if !ok {
				p.fail()
			}
			return anchored
		}
	}
}

func (p *yamlParser) sequence(column int) (items []any) {
	for p.column() == column && p.take(yamlItem) != "" {
		items = append(items, p.node(column, false))
	}
	return items
}

func (p *yamlParser) mapping(column int) map[string]any {
	members := map[string]any{}
	for p.column() == column && p.sees(yamlKey) {
		keyIndent := inFlow
		if p.take(yamlQuestion) != "" {
			keyIndent = column
		}
		if key := fmt.Sprint(p.node(keyIndent, false)); p.skip(":") {
			members[key] = p.node(column, true)
		} else if keyIndent == inFlow {
			p.fail()
		}
	}
	return members
}

// flow parses the entries up to a closing bracket. It returns them both as items and as members.
func (p *yamlParser) flow(closing string) (items []any, members map[string]any) {
	members = map[string]any{}
	for !p.skip(closing) && p.err == nil {
		p.take(yamlQuestion)
		item := p.node(inFlow, false)
		if key := fmt.Sprint(item); p.skip(":") {
			members[key] = p.node(inFlow, false)
			item = map[string]any{key: members[key]}
		}
		items = append(items, item)
		if !p.skip(",") && !strings.HasPrefix(p.rest(), closing) {
			p.fail()
		}
	}
	return items, members
}

// content parses a scalar or a collection in brackets.
func (p *yamlParser) content(indent int, isText bool) any {
	if p.skip("[") {
		items, _ := p.flow("]")
		return items
	}
	if p.skip("{") {
		_, members := p.flow("}")
		return members
	}
	if quoted := p.take(yamlString); strings.HasPrefix(quoted, `"`) {
		return yamlEscape.ReplaceAllStringFunc(quoted[1:len(quoted)-1], unescapeYAML)
	} else if quoted != "" {
		return strings.ReplaceAll(yamlBreak.ReplaceAllString(quoted[1:len(quoted)-1], " "), "''", "'")
	}
	isBlock := p.take(yamlHeader) != ""
	start := p.at
	if isBlock {
		for p.continues(indent) {
			p.take(yamlLine)
		}
	} else {
		p.plain(indent)
	}
	text := yamlBreak.ReplaceAllString(strings.TrimSpace(p.text[start:p.at]), " ")
	switch number, err := strconv.ParseInt(text, 0, 64); {
	case isBlock || isText:
	case yamlNull.MatchString(text):
		return nil
	case err == nil && yamlInteger.MatchString(text):
		return strconv.FormatInt(number, 10)
	}
	return text
}

// plain moves past a scalar without quotes.
func (p *yamlParser) plain(indent int) {
	end := yamlEnd
	if indent == inFlow {
		end = yamlFlowEnd
	}
	for {
		found := end.FindStringIndex(p.rest())
		if found == nil || strings.IndexAny(p.rest(), `"'`) == 0 {
			p.fail()
			return
		}
		if p.at += found[0]; p.text[p.at:p.at+found[1]-found[0]] != "\n" || !p.continues(indent) {
			return
		}
		p.at++
	}
}

// continues reports whether the next line that is not empty is indented by more than indent.
func (p *yamlParser) continues(indent int) bool {
	line := yamlLine.FindStringSubmatch(p.rest())
	return line != nil && len(line[1]) > indent && strings.TrimSpace(line[0]) != ""
}

// unescapeYAML replaces a match of yamlEscape. It keeps an escape for a control character, which no setting has.
func unescapeYAML(escape string) (text string) {
	switch {
	case escape[0] != '\\':
		return " "
	case escape[1] == '\n':
		return ""
	case strings.Contains(` "/\`, escape[1:2]):
		return escape[1:]
	case escape[1] == 'u' && json.Unmarshal([]byte(`"`+escape+`"`), &text) == nil: // It joins surrogate pairs.
		return text
	}
	if code, err := strconv.ParseInt(escape[2:], 16, 32); err == nil {
		return string(rune(code))
	}
	return escape
}

// column moves to the next token, and returns its indentation, or -1 at the end of the document.
func (p *yamlParser) column() int {
	p.take(yamlBlank)
	column := p.at - strings.LastIndexByte(p.text[:p.at], '\n') - 1
	if p.rest() == "" || column == 0 && p.sees(yamlMarker) {
		return -1
	}
	return column
}

// skip moves past the next token if it is this one.
func (p *yamlParser) skip(token string) bool {
	p.take(yamlBlank)
	found := strings.HasPrefix(p.rest(), token)
	p.at += countTrue(found)
	return found
}

func (p *yamlParser) take(token *regexp.Regexp) string {
	found := token.FindString(p.rest())
	p.at += len(found)
	return found
}

func (p *yamlParser) sees(token *regexp.Regexp) bool { return token.MatchString(p.rest()) }

func (p *yamlParser) rest() string { return p.text[p.at:] }

// fail records the first error, and moves to the end of the text, which ends every loop.
func (p *yamlParser) fail() {
	if p.err == nil {
		p.err = fmt.Errorf("line %d is not valid YAML", 1+strings.Count(p.text[:p.at], "\n"))
	}
	p.at = len(p.text)
}
