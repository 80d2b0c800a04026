/** Prints a line whenever Jest receives the result of a test. */
export default class Reporter {
  onTestCaseResult(_file, { title }) {
    process.stderr.write(`reported ${title}\n`);
  }
}
