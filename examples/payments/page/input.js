// Reads an amount and a customer as people type them. Whatever could mean two things is refused, with its cause.

/** The largest amount that the API takes, in cents. */
export const MAX_AMOUNT = 4_294_967_295;
const MAX_CUSTOMER_BYTES = 64;

/** Says what is wrong with the text in a field. */
export class InputError extends Error {
  /**
   * @param {"amount" | "customer"} field
   * @param {string} message
   */
  constructor(field, message) {
    super(message);
    this.field = field;
  }
}

/**
 * @param {number} cents
 * @returns {string} The amount in a form that `parseAmount` reads, such as "19.99".
 */
export function formatAmount(cents) {
  return (cents / 100).toFixed(2);
}

/**
 * @param {string} typed Such as "19.99", "19,99 €" or "1 999,00".
 * @returns {number} The amount in cents.
 * @throws {InputError}
 */
export function parseAmount(typed) {
  const number = withoutDecoration(toAscii(typed));
  if (number === "") throw amountError("Enter an amount, such as 19.99.");
  if (/^-|-$|^\(.*\)$/.test(number)) throw amountError("The amount is negative. Enter 0.01 or more.");
  if (/[^\P{Sc}€]/u.test(number)) throw amountError("The amount names another currency. This shop takes only EUR.");
  const stray = number.match(/[^\d.,' ]/u);
  if (stray) throw amountError(`The amount contains “${stray[0]}”, which is not a digit from 0 to 9.`);
  if (/^[1-9]\d{0,2}[.,]\d{3}$/.test(number)) {
    const thousands = number.replace(/[.,]/, "");
    throw amountError(`“${number}” is ambiguous. Write ${thousands} for thousands, or use at most two decimals.`);
  }

  const { whole, decimals } = splitAtDecimalMark(number);
  const isPlain = /^\d*$/.test(whole);
  const isGrouped = /^[1-9]\d{0,2}([.,' ])\d{3}(\1\d{3})*$/.test(whole);
  const isWellFormed = (isPlain || isGrouped) && /^\d*$/.test(decimals) && /\d/.test(number);
  if (!isWellFormed) throw amountError("A separator in the amount is misplaced. Write it like 1999.00 or 1 999,00.");
  if (decimals.length > 2) throw amountError("The amount has more than two decimals.");

  const cents = Number(whole.replace(/\D/g, "") + decimals.padEnd(2, "0"));
  if (cents === 0) throw amountError("The amount is zero. Enter 0.01 or more.");
  if (cents > MAX_AMOUNT) throw amountError(`The amount is too large. The limit is ${formatAmount(MAX_AMOUNT)} EUR.`);
  return cents;
}

/**
 * @param {string} typed
 * @returns {string} The customer, without surrounding spaces.
 * @throws {InputError}
 */
export function parseCustomer(typed) {
  const customer = typed.trim();
  const isBlank = /^[\s\p{Default_Ignorable_Code_Point}]*$/u.test(customer);
  if (isBlank) throw new InputError("customer", "The customer is blank. Enter a name, such as cus_7.");
  if (/[\p{Control}\p{Surrogate}]/u.test(customer)) {
    throw new InputError("customer", "The customer contains a control character, such as a tab, or a broken one.");
  }
  const bytes = new TextEncoder().encode(customer).length;
  if (bytes > MAX_CUSTOMER_BYTES) {
    const cause = `The customer is too long: ${bytes} bytes, and the limit is ${MAX_CUSTOMER_BYTES}.`;
    const hasWideLetters = bytes > customer.length;
    throw new InputError("customer", hasWideLetters ? `${cause} A letter outside A to Z takes 2 to 4 bytes.` : cause);
  }
  return customer;
}

/**
 * Replaces what other keyboards and pasted text use for digits, spaces and marks. NFKC is applied only to full-width
 * characters, because it would also turn "19²" into 192.
 * @param {string} text
 * @returns {string}
 */
function toAscii(text) {
  return text
    .replace(/[\uff01-\uff5e]/g, (wide) => wide.normalize("NFKC"))
    .replace(/[٠-٩۰-۹]/g, (arabicDigit) => String(arabicDigit.charCodeAt(0) % 16))
    .replace(/\p{Default_Ignorable_Code_Point}/gu, "")
    .replace(/\s+/g, " ")
    .replace(/[\u066b。]/g, ".")
    .replace(/[\u066c’]/g, "'")
    .replace(/[−–—]/g, "-");
}

/**
 * Removes a euro sign on either side, a plus sign, and the dash that stands for no cents in "19,-".
 * @param {string} text
 * @returns {string}
 */
function withoutDecoration(text) {
  const withoutCurrency = text.trim().replace(/^(€|euros?|eur) ?| ?(€|euros?|eur)$/gi, "");
  return withoutCurrency.replace(/^\+ ?/, "").replace(/(\d[.,])--?$/, "$1");
}

/**
 * The last point or comma is the decimal mark, unless it occurs more than once, as in "1,000,000".
 * @param {string} number
 * @returns {{whole: string, decimals: string}}
 */
function splitAtDecimalMark(number) {
  const at = Math.max(number.lastIndexOf("."), number.lastIndexOf(","));
  const hasDecimalMark = at >= 0 && number.indexOf(number[at]) === at;
  if (!hasDecimalMark) return { whole: number, decimals: "" };
  return { whole: number.slice(0, at), decimals: number.slice(at + 1) };
}

/**
 * @param {string} message
 * @returns {InputError}
 */
function amountError(message) {
  return new InputError("amount", message);
}
