package io.krita.client;

import java.math.BigInteger;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.regex.MatchResult;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * Parses {@code krita.yaml}: one YAML 1.2 document, as nodes accept it. A library would have to be on the class path of
 * every application. {@code profile_forms.json} has the test cases of all clients.
 *
 * <p>A value is a string, a list, a map or null. No setting that the client reads can contain a line break, so each one
 * in a scalar becomes a space.
 */
final class Yaml {
    private static final String QUOTED = "\"(?:[^\"\\\\]++|\\\\[\\s\\S])*+\"|'(?:[^']++|'')*+'";
    private static final Pattern BLANK = token("(?:\\s++|#.*)*+");
    private static final Pattern START = token("(?:%.*\\n(?:\\s|#.*)*+)*---\\s");
    private static final Pattern MARKER = token("(?:---|\\.\\.\\.)\\s");
    private static final Pattern ITEM = token("-\\s");
    private static final Pattern QUESTION = token("\\?\\s");
    private static final Pattern KEY =
            token("\\?\\s|(?:[&!]\\S* +)*(?:" + QUOTED + "|[^\\s\"'\\[{|>#&!][^\\n#]*)[ \\t]*:\\s");
    private static final Pattern NAME = token("!<.*?>|[&*!][^\\s,\\[\\]{}]*");
    private static final Pattern STRING = token(QUOTED);
    private static final Pattern HEADER = token("[|>].*");
    private static final Pattern LINE = token("\\s*\\n( *).*");
    private static final Pattern PLAIN = token("(?![\"']).*?(?=:\\s|\\s#|\\n)");
    private static final Pattern FLOW_PLAIN = token("(?s)(?![\"']).*?(?=:[\\s,\\[\\]{}]|\\s#|[,\\[\\]{}])");
    private static final Pattern BREAK = token("\\s*\\n\\s*");
    private static final Pattern ESCAPE = token("\\s*\\n\\s*|\\\\(?:\\n\\s*|x..|u.{4}|U.{8}|.)");
    /** The indentation of a node between brackets, whose lines may start anywhere. */
    private static final int IN_FLOW = -2;

    private final String text;
    private final Map<String, Object> anchors = new HashMap<>();
    private int at;

    private Yaml(String text) {
        this.text = text.replace("\r\n", "\n") + "\n";
    }

    static Object parse(String text) {
        Yaml parser = new Yaml(text);
        parser.take(BLANK);
        parser.take(START);
        Object document = parser.node(-1, false, false);
        if (parser.column() == -1) {
            parser.take(MARKER);
        }
        parser.take(BLANK);
        parser.require(parser.at == parser.text.length());
        return document;
    }

    /** Parses what is indented by more than {@code indent}. Under a key, a sequence may also have that indentation. */
    private Object node(int indent, boolean isUnderKey, boolean isText) {
        int column = column();
        if (indent != IN_FLOW && column >= 0 && column + (isUnderKey ? 1 : 0) > indent && sees(ITEM)) {
            List<Object> items = new ArrayList<>();
            while (column() == column && !take(ITEM).isEmpty()) {
                items.add(node(column, false, false));
            }
            return items;
        } else if (column <= indent) {
            return null;
        } else if (indent != IN_FLOW && sees(KEY)) {
            return mapping(column);
        }
        String name = take(NAME);
        if (name.isEmpty()) {
            return content(indent, isText);
        } else if (name.startsWith("!")) {
            return node(indent, isUnderKey, name.equals("!") || name.contains("str"));
        } else if (name.startsWith("&")) {
            anchors.put(name.substring(1), node(indent, isUnderKey, isText));
        }
        require(anchors.containsKey(name.substring(1)));
        return anchors.get(name.substring(1));
    }

    private Map<Object, Object> mapping(int column) {
        Map<Object, Object> members = new HashMap<>();
        while (column() == column && sees(KEY)) {
            boolean isExplicit = !take(QUESTION).isEmpty();
            Object key = node(isExplicit ? column : IN_FLOW, false, false);
            if (skip(":")) {
                members.put(key, node(column, true, false));
            } else {
                require(isExplicit);
            }
        }
        return members;
    }

    /** Parses the entries up to a closing bracket. */
    private Object flow(String closing) {
        List<Object> items = new ArrayList<>();
        Map<Object, Object> members = new HashMap<>();
        while (!skip(closing)) {
            take(QUESTION);
            Object item = node(IN_FLOW, false, false);
            if (skip(":")) {
                members.put(item, node(IN_FLOW, false, false));
                item = Collections.singletonMap(item, members.get(item));
            }
            items.add(item);
            require(skip(",") || text.startsWith(closing, at));
        }
        return closing.equals("]") ? items : members;
    }

    /** Parses a scalar or a collection in brackets. */
    private Object content(int indent, boolean isText) {
        if (skip("[")) {
            return flow("]");
        } else if (skip("{")) {
            return flow("}");
        }
        String quoted = take(STRING);
        if (!quoted.isEmpty()) {
            String inner = quoted.substring(1, quoted.length() - 1);
            return quoted.startsWith("'") ? BREAK.matcher(inner).replaceAll(" ").replace("''", "'")
                    : ESCAPE.matcher(inner).replaceAll(escape -> Matcher.quoteReplacement(unescape(escape)));
        }
        boolean isBlock = !take(HEADER).isEmpty();
        int start = at;
        if (isBlock) {
            while (continues(indent)) {
                take(LINE);
            }
        } else {
            plain(indent);
        }
        String scalar = BREAK.matcher(text.substring(start, at).strip()).replaceAll(" ");
        if (isBlock || isText) {
            return scalar;
        } else if (scalar.matches("0x\\p{XDigit}+|0o[0-7]+")) {
            return new BigInteger(scalar.substring(2), scalar.startsWith("0x") ? 16 : 8).toString();
        }
        return scalar.matches("~|null|Null|NULL|") ? null : scalar.replaceFirst("^\\+(?=\\d+$)", "");
    }

    /** Moves past a scalar without quotes. */
    private void plain(int indent) {
        Pattern line = indent == IN_FLOW ? FLOW_PLAIN : PLAIN;
        require(sees(line));
        take(line);
        while (text.startsWith("\n", at) && !text.startsWith("\n#", at) && continues(indent)) {
            at++;
            take(line);
        }
    }

    /** Whether the next line that is not empty is indented by more than {@code indent}. */
    private boolean continues(int indent) {
        Matcher line = matcher(LINE);
        return line.lookingAt() && line.group(1).length() > indent && !line.group().isBlank();
    }

    /** It keeps an escape for a control character, which no setting has. */
    private static String unescape(MatchResult match) {
        String escape = match.group();
        if (!escape.startsWith("\\")) {
            return " ";
        }
        return switch (escape.charAt(1)) {
            case '\n' -> "";
            case ' ', '"', '/', '\\' -> escape.substring(1);
            case 'x', 'u', 'U' -> Character.toString(Integer.parseInt(escape.substring(2), 16));
            default -> escape;
        };
    }

    /** Moves to the next token, and returns its indentation, or -1 at the end of the document. */
    private int column() {
        take(BLANK);
        int column = at - text.lastIndexOf('\n', at - 1) - 1;
        return at == text.length() || (column == 0 && sees(MARKER)) ? -1 : column;
    }

    /** Moves past the next token if it is this one. */
    private boolean skip(String token) {
        take(BLANK);
        boolean found = text.startsWith(token, at);
        at += found ? token.length() : 0;
        return found;
    }

    private String take(Pattern token) {
        Matcher matcher = matcher(token);
        String found = matcher.lookingAt() ? matcher.group() : "";
        at += found.length();
        return found;
    }

    private boolean sees(Pattern token) {
        return matcher(token).lookingAt();
    }

    private Matcher matcher(Pattern token) {
        return token.matcher(text).region(at, text.length());
    }

    private void require(boolean isValid) {
        if (!isValid) {
            long line = 1 + text.chars().limit(at).filter(character -> character == '\n').count();
            throw new IllegalArgumentException("line " + line + " of krita.yaml is not valid YAML");
        }
    }

    private static Pattern token(String regex) {
        return Pattern.compile(regex, Pattern.UNIX_LINES);
    }
}
