/** Starts the console. docs/internals/console.md explains how it is built. */
import './parts/theme.css';
import './parts/parts.css';
import { render } from 'preact';
import { App } from './frame/app.tsx';

render(<App />, document.body);
