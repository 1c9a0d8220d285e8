// Exact arithmetic on the numbers of parsed JSON, with the results of the servers' json/src/arithmetic.rs. Transactions
// use it on their buffered writes.

import { RequestError } from './errors.js';
import { Decimal, significand } from './json.js';

/** A JSON number in the form that holds it exactly. */
export type Numeric = number | bigint | Decimal;

/** The most digits on each side of the decimal point. */
const DIGITS_MAX = 1000;
const QUOTIENT_DIGITS = 34;

/** `coefficient` divided by ten to the power of `scale`. */
interface Fixed {
  coefficient: bigint;
  scale: number;
}

/** @internal */
export function isNumeric(value: unknown): value is Numeric {
  return typeof value === 'number' || typeof value === 'bigint' || value instanceof Decimal;
}

/** @internal */
export function compareNumbers(left: Numeric, right: Numeric): number {
  const [a, b] = [significand(String(left)), significand(String(right))];
  if (a.sign !== b.sign) return a.sign - b.sign;
  const byDigits = Number(a.digits > b.digits) - Number(a.digits < b.digits);
  return a.sign * (a.exponent - b.exponent || byDigits);
}

/** @internal The sum has as many decimal places as the operand with more. Throws RequestError if it is too long. */
export function add(left: Numeric, right: Numeric): Decimal {
  const [a, b] = [fixedOf(left), fixedOf(right)];
  const scale = Math.max(a.scale, b.scale);
  const coefficient = a.coefficient * power(scale - a.scale) + b.coefficient * power(scale - b.scale);
  const sum = decimalOf({ coefficient, scale });
  fixedOf(sum);
  return sum;
}

/** @internal A quotient without a finite decimal form is rounded to 34 significant digits. */
export function divide(dividend: Numeric, count: number): { value: Decimal; rounded: boolean } {
  const [{ coefficient, scale }, divisor] = [fixedOf(dividend), BigInt(count)];
  for (let extra = 0; extra <= 64; extra++) {
    const scaled = coefficient * power(extra);
    if (scaled % divisor !== 0n) continue;
    return { value: decimalOf({ coefficient: scaled / divisor, scale: scale + extra }), rounded: false };
  }
  const [sign, plenty] = [coefficient < 0n ? -1n : 1n, QUOTIENT_DIGITS + 20];
  const digits = String((sign * coefficient * power(plenty)) / divisor).length;
  const extra = Math.max(0, plenty - Math.max(0, digits - QUOTIENT_DIGITS));
  const nearest = ((coefficient * power(extra) * 2n) / divisor + sign) / 2n;
  return { value: decimalOf({ coefficient: nearest, scale: scale + extra }), rounded: true };
}

function fixedOf(number: Numeric): Fixed {
  const [mantissa = '', exponent = '0'] = String(number).split(/e/i);
  const [whole = '', fraction = ''] = mantissa.split('.');
  const scale = fraction.length - Number(exponent);
  if (Math.abs(scale) > DIGITS_MAX || significand(String(number)).exponent > DIGITS_MAX) {
    throw new RequestError(`cannot compute with a number that has more than ${DIGITS_MAX} digits`);
  }
  return { coefficient: BigInt(whole + fraction) * power(Math.max(0, -scale)), scale: Math.max(0, scale) };
}

function decimalOf({ coefficient, scale }: Fixed): Decimal {
  const digits = String(coefficient < 0n ? -coefficient : coefficient).padStart(scale + 1, '0');
  const text = scale === 0 ? digits : `${digits.slice(0, -scale)}.${digits.slice(-scale)}`;
  return new Decimal(coefficient < 0n ? `-${text}` : text);
}

function power(exponent: number): bigint {
  return 10n ** BigInt(exponent);
}
