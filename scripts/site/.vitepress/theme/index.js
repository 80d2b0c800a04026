/** The default theme, with diagrams. */
import { useData } from 'vitepress';
import DefaultTheme from 'vitepress/theme';
import { h, ref, useId, watchPostEffect } from 'vue';

/** Mermaid measures its texts in the page, so it draws in the browser and not during the build. */
const Diagram = {
  props: ['source'],
  setup(props) {
    const { isDark } = useData();
    const id = useId();
    const svg = ref('');
    watchPostEffect(async () => {
      const theme = isDark.value ? 'dark' : 'neutral';
      const { default: mermaid } = await import('mermaid');
      mermaid.initialize({ startOnLoad: false, theme });
      svg.value = (await mermaid.render(`${id}-${theme}`, decodeURIComponent(props.source))).svg;
    });
    return () => h('figure', { class: 'diagram', style: { margin: '16px 0' }, innerHTML: svg.value });
  },
};

export default {
  extends: DefaultTheme,
  enhanceApp: ({ app }) => void app.component('Diagram', Diagram),
};
