package io.krita.client;

import static java.time.format.DateTimeFormatter.ISO_INSTANT;
import static java.time.format.DateTimeFormatter.ISO_OFFSET_DATE_TIME;

import com.fasterxml.jackson.core.JsonGenerator;
import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.databind.DeserializationContext;
import com.fasterxml.jackson.databind.JsonDeserializer;
import com.fasterxml.jackson.databind.JsonSerializer;
import com.fasterxml.jackson.databind.SerializerProvider;
import com.fasterxml.jackson.databind.module.SimpleModule;
import java.io.IOException;
import java.sql.Timestamp;
import java.time.DateTimeException;
import java.time.Instant;
import java.time.LocalDate;
import java.time.OffsetDateTime;
import java.time.ZonedDateTime;
import java.time.temporal.ChronoField;
import java.time.temporal.TemporalAccessor;
import java.util.Calendar;
import java.util.Date;
import java.util.Optional;
import java.util.function.Function;

/** Converts times to and from RFC 3339, the only form that the servers compare by instant. */
final class Times {
    private Times() {}

    /** Returns nothing for a value that names no instant, such as a {@code LocalDateTime}. */
    static Optional<Instant> instantOf(Object value) {
        if (value instanceof TemporalAccessor time && time.isSupported(ChronoField.INSTANT_SECONDS)) {
            return Optional.of(Instant.from(time));
        }
        try {
            return value instanceof Calendar calendar ? Optional.of(calendar.toInstant())
                    : value instanceof Date date ? Optional.of(date.toInstant()) : Optional.empty();
        } catch (UnsupportedOperationException e) {
            // SQL's dates and times of day are subclasses of Date.
            return Optional.empty();
        }
    }

    /** Keeps the offset, unless it has seconds, which RFC 3339 cannot express. */
    static String format(TemporalAccessor time) {
        boolean keepsOffset =
                time.isSupported(ChronoField.OFFSET_SECONDS) && time.get(ChronoField.OFFSET_SECONDS) % 60 == 0;
        String text = (keepsOffset ? ISO_OFFSET_DATE_TIME : ISO_INSTANT).format(time);
        // Other years begin with a sign.
        if (!Character.isDigit(text.charAt(0))) {
            throw new IllegalArgumentException("a time must be in the years 0000 to 9999, not " + text);
        }
        return text;
    }

    /** Maps the times that Jackson rejects without a further library, or rounds. */
    static SimpleModule module() {
        SimpleModule module = new SimpleModule();
        add(module, Instant.class, Times::format, text -> OffsetDateTime.parse(text).toInstant());
        add(module, OffsetDateTime.class, Times::format, OffsetDateTime::parse);
        add(module, ZonedDateTime.class, Times::format, text -> OffsetDateTime.parse(text).toZonedDateTime());
        add(module, LocalDate.class, LocalDate::toString, LocalDate::parse);
        // Jackson's own format for a Timestamp is a number of milliseconds.
        add(module, Timestamp.class, time -> format(time.toInstant()), text -> text.matches("-?\\d{1,18}")
                ? new Timestamp(Long.parseLong(text)) : Timestamp.from(OffsetDateTime.parse(text).toInstant()));
        return module;
    }

    private static <T> void add(
            SimpleModule module, Class<T> type, Function<T, String> format, Function<String, T> parse) {
        module.addSerializer(type, new JsonSerializer<>() {
            @Override
            public void serialize(T time, JsonGenerator out, SerializerProvider unused) throws IOException {
                out.writeString(format.apply(time));
            }
        });
        module.addDeserializer(type, new JsonDeserializer<>() {
            @Override
            public T deserialize(JsonParser in, DeserializationContext context) throws IOException {
                try {
                    // RFC 3339 also allows a space before the time of day.
                    return parse.apply(in.getText().replace(' ', 'T'));
                } catch (DateTimeException e) {
                    throw context.weirdStringException(in.getText(), type, "a time must be in RFC 3339 form");
                }
            }
        });
    }
}
