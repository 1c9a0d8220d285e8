// Defines the symbol of `await using` where the platform lacks it. Import it before a class that uses the symbol.

(Symbol as { asyncDispose?: symbol }).asyncDispose ??= Symbol.for('Symbol.asyncDispose');
