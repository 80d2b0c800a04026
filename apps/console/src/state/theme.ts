/** The light or dark theme. It follows the setting of the operating system until the user chooses a theme. */
import { Store, useStore } from './store.ts';

export type ThemeChoice = 'system' | 'light' | 'dark';

const item = 'pgquorum.theme';
const systemIsDark = matchMedia('(prefers-color-scheme: dark)');
const stored = localStorage.getItem(item);

export const themeChoice = new Store<ThemeChoice>(
  stored === 'light' || stored === 'dark' ? stored : 'system',
);
const theme = new Store<'light' | 'dark'>('light');

function apply(): void {
  const ofSystem = systemIsDark.matches ? 'dark' : 'light';
  const now = themeChoice.value === 'system' ? ofSystem : themeChoice.value;
  document.documentElement.dataset['theme'] = now;
  theme.set(now);
}

export function chooseTheme(choice: ThemeChoice): void {
  localStorage.setItem(item, choice);
  themeChoice.set(choice);
  apply();
}

systemIsDark.addEventListener('change', apply);
apply();

/** The current theme. A canvas drawing uses this to redraw when the theme changes, with colours from `cssValueOf`. */
export const useTheme = (): 'light' | 'dark' => useStore(theme);

/** The current value of a CSS variable of theme.css, such as `--accent`. */
export const cssValueOf = (name: `--${string}`): string =>
  getComputedStyle(document.documentElement).getPropertyValue(name).trim();
