/** Three nodes on a ring. favicon.svg has the same drawing. */
export const Logo = () => (
  <span class="logo">
    <svg viewBox="0 0 32 32" aria-hidden="true">
      <rect width="32" height="32" rx="8" fill="#4f56d9" />
      <circle cx="16" cy="16.6" r="7.6" fill="none" stroke="#fff" stroke-opacity=".55" stroke-width="1.8" />
      <g fill="#fff" stroke="#4f56d9" stroke-width="1.4">
        <circle cx="16" cy="9" r="3.9" />
        <circle cx="9.4" cy="20.4" r="3.9" />
        <circle cx="22.6" cy="20.4" r="3.9" />
      </g>
    </svg>
    pgquorum
  </span>
);
