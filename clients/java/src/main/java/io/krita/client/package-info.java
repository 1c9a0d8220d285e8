/**
 * The client of Krita, a distributed key-value database with transactions and queues. Start with
 * {@link io.krita.client.Krita}.
 *
 * <p>Calls block, and retry through failovers until their timeout. A write is applied exactly once if its call returns,
 * is not applied after {@link io.krita.client.NotAppliedException}, and is undecided after
 * {@link io.krita.client.OutcomeUnknownException}.
 *
 * <p>Arguments and results are never null, and objects are thread-safe, unless their documentation says otherwise.
 */
package io.krita.client;
